/* Runs the bundled Python interpreter with the bundled dynamic loader and libraries. A node may have a different or
 * older libc, and no shell, so this launcher is statically linked.
 *
 * The executable's name, after resolving symlinks, selects meshnet-init or meshnet-cni. */

#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>

#include "queue.h"

#ifndef LOADER
#error "define LOADER and PYTHON, or build with cni_binary.py"
#endif

#define START                                                                                                        \
    "import gc, sys; gc.disable(); sys.path[:] = sys.argv.pop(1).split(':'); "                                        \
    "import module_archive; module_archive.run('meshnet.%s')"

static char root[PATH_MAX];

static char *bundle_path(const char *name)
{
    size_t size = strlen(root) + strlen(name) + 2;
    char *path = malloc(size);
    if (path == NULL)
        _exit(127);
    snprintf(path, size, "%s/%s", root, name);
    return path;
}

int main(int argc, char **argv)
{
    ssize_t length = readlink("/proc/self/exe", root, sizeof root - 1);
    if (length <= 0) {
        fputs("meshnet: cannot read /proc/self/exe: check that /proc is mounted\n", stderr);
        return 127;
    }
    root[length] = '\0';
    char *slash = strrchr(root, '/');
    int is_init = strcmp(slash + 1, "meshnet-init") == 0;
    const char *module = is_init ? "init.main" : "cni.plugin.entry";
    *slash = '\0';
    /* Hold a lock until exit, so that the installer does not delete this directory while it is in use. */
    int root_fd = open(root, O_RDONLY | O_DIRECTORY);
    if (root_fd >= 0)
        flock(root_fd, LOCK_SH | LOCK_NB);

    const char *verb = getenv("CNI_COMMAND");
    if (!is_init && verb != NULL)
        wait_for_slot(verb);

    char *python = bundle_path("bin/" PYTHON), *library = bundle_path("lib");
    char *start = malloc(sizeof START + 32), *path = malloc(3 * PATH_MAX);
    const char **args = malloc((size_t)(argc + 12) * sizeof *args);
    if (start == NULL || path == NULL || args == NULL)
        return 127;
    snprintf(start, sizeof START + 32, START, module);
    snprintf(path, 3 * PATH_MAX, "%s/" PYTHON ":%s/" PYTHON "/lib-dynload", library, library);

    int count = 0;
    args[count++] = LOADER;
    args[count++] = "--library-path";
    args[count++] = library;
    args[count++] = "--argv0";
    args[count++] = python; /* the interpreter locates its files relative to argv[0] */
    args[count++] = python;
    args[count++] = "-I";
    args[count++] = "-S";
    args[count++] = "-c";
    args[count++] = start;
    args[count++] = path;
    for (int i = 1; i < argc; i++)
        args[count++] = argv[i];
    args[count] = NULL;
    execv(bundle_path("lib/" LOADER), (char *const *)args);
    perror("meshnet: cannot start the bundled Python interpreter");
    return 127;
}
