/* Counts the other CNI plugins that this process's parent is running. */

#include <dirent.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* Returns whether a process runs the same executable as this one. */
static int is_same_program(int pid)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "/proc/%d/exe", pid);
    struct stat own, other;
    if (stat("/proc/self/exe", &own) != 0 || stat(path, &other) != 0)
        return 0;
    return own.st_dev == other.st_dev && own.st_ino == other.st_ino;
}

/* Returns whether a process was started for a CNI request. */
static int is_plugin(int pid)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "/proc/%d/environ", pid);
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return 0;
    char *variable = NULL;
    size_t size = 0;
    int has_command = 0;
    while (!has_command && getdelim(&variable, &size, '\0', file) > 0)
        has_command = strncmp(variable, "CNI_COMMAND=", strlen("CNI_COMMAND=")) == 0;
    free(variable);
    fclose(file);
    return has_command;
}

/* Returns the number of other plugins that one thread of the parent has started. */
static int count_plugins_of_thread(const char *thread)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "/proc/%d/task/%s/children", getppid(), thread);
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return 0;
    int count = 0;
    int pid;
    while (fscanf(file, "%d", &pid) == 1) {
        if (!is_same_program(pid) && is_plugin(pid))
            count++;
    }
    fclose(file);
    return count;
}

/* Returns the number of plugins that the parent runs, apart from waiting launchers. It is 0 if /proc doesn't tell. */
static int count_other_plugins(void)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "/proc/%d/task", getppid());
    DIR *threads = opendir(path);
    if (threads == NULL)
        return 0;
    int count = 0;
    for (struct dirent *thread = readdir(threads); thread != NULL; thread = readdir(threads))
        count += count_plugins_of_thread(thread->d_name);
    closedir(threads);
    return count;
}
