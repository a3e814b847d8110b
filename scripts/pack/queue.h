/* Makes requests to the CNI plugin wait for each other if their cgroup has little memory.
 *
 * Multus's daemon runs every plugin in its own cgroup, which has 50 MiB. A few interpreters would fill that, and the
 * kernel would kill the daemon. So a request must wait before its interpreter starts, while it needs only a few pages.
 * A container runtime has no such limit, and its requests never wait. */

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "siblings.h"

#define QUEUE_DIRECTORY "/run/meshnet-cni"
#define QUEUE_FILE QUEUE_DIRECTORY "/.queue"

/* A request and its tools need about a third of this. The rest is for the program that calls the plugin. */
#define BYTES_PER_SLOT (32ULL << 20)
#define MAX_SLOTS 64

/* Runtimes wait two minutes for a pod, and the request itself may take 15 seconds. */
#ifndef QUEUE_SECONDS
#define QUEUE_SECONDS 100
#endif

/* Another plugin may hang, so a request that is this old no longer waits for any. */
#ifndef YIELD_SECONDS
#define YIELD_SECONDS 30
#endif
#define POLL_MICROSECONDS 500000

struct memory_limit {
    unsigned long long bytes;
    ino_t cgroup; /* identifies the cgroup that has the limit */
};

/* Lowers the limit to the number in a file. A missing file, or the word "max", changes nothing. */
static void read_limit(const char *path, struct memory_limit *limit)
{
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return;
    unsigned long long bytes;
    struct stat status;
    if (fscanf(file, "%llu", &bytes) == 1 && bytes <= limit->bytes && fstat(fileno(file), &status) == 0) {
        limit->bytes = bytes;
        limit->cgroup = status.st_ino;
    }
    fclose(file);
}

/* Reads the limits of a cgroup and of all its ancestors. This overwrites `cgroup`. */
static void read_limits(const char *mount, char *cgroup, const char *file_name, struct memory_limit *limit)
{
    for (char *end = cgroup + strcspn(cgroup, "\n"); end != NULL; end = strrchr(cgroup, '/')) {
        *end = '\0';
        char path[PATH_MAX];
        if (snprintf(path, sizeof path, "%s%s/%s", mount, cgroup, file_name) < (int)sizeof path)
            read_limit(path, limit);
    }
}

/* Returns the lowest memory limit of this process, in either version of cgroups. */
static struct memory_limit find_memory_limit(void)
{
    struct memory_limit limit = {.bytes = ULLONG_MAX};
    FILE *file = fopen("/proc/self/cgroup", "re");
    if (file == NULL)
        return limit;
    char line[PATH_MAX];
    while (fgets(line, sizeof line, file) != NULL) {
        char *cgroup = strchr(line, '/');
        if (cgroup == NULL)
            continue;
        if (strncmp(line, "0::", 3) == 0)
            read_limits("/sys/fs/cgroup", cgroup, "memory.max", &limit);
        else if (strstr(line, ":memory:") != NULL)
            read_limits("/sys/fs/cgroup/memory", cgroup, "memory.limit_in_bytes", &limit);
    }
    fclose(file);
    return limit;
}

/* A slot is one byte of the queue file. Its lock survives exec, and ends with this process however that exits. */
static int lock_slot(int fd, int command, off_t slot)
{
    struct flock lock = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = slot, .l_len = 1};
    return fcntl(fd, command, &lock);
}

static void interrupt_wait(int signal_number)
{
    (void)signal_number;
}

/* Tells the runtime to try again. DEL succeeds instead, or its pod would be stuck in Terminating. */
static void give_up(const char *verb)
{
    const char *message = "timed out while waiting for other requests: raise the memory and CPU limits of the program "
                          "that runs meshnet-cni, such as the daemon of Multus";
    fprintf(stderr, "meshnet-cni: error: %s\n", message);
    if (strcmp(verb, "DEL") == 0)
        exit(0);
    printf("{\"cniVersion\": \"1.1.0\", \"code\": 11, \"msg\": \"%s\"}", message);
    exit(1);
}

/* Returns when this process has one of the slots, or exits if that takes too long. */
static void take_slot(int fd, off_t first_slot, int slots, const char *verb)
{
    for (int slot = 0; slot < slots; slot++) {
        if (lock_slot(fd, F_SETLK, first_slot + slot) == 0)
            return;
    }

    struct sigaction action = {.sa_handler = interrupt_wait};
    sigaction(SIGALRM, &action, NULL);
    alarm(QUEUE_SECONDS);
    if (lock_slot(fd, F_SETLKW, first_slot + getpid() % slots) != 0 && errno == EINTR)
        give_up(verb);
    alarm(0);
}

static time_t now(void)
{
    struct timespec moment;
    clock_gettime(CLOCK_MONOTONIC, &moment);
    return moment.tv_sec;
}

/* Waits while other plugins have a backlog. They have no queue, and share the cgroup's CPU limit with this request.
 * If it slowed them down, enough of them would pile up to fill the cgroup's memory. */
static void yield_to_other_plugins(int slots, time_t deadline)
{
    while (now() < deadline && count_other_plugins() > slots)
        usleep(POLL_MICROSECONDS);
}

/* Returns when this request may start. Without a usable queue file, that is at once. */
static void wait_for_slot(const char *verb)
{
    struct memory_limit limit = find_memory_limit();
    if (limit.bytes > MAX_SLOTS * BYTES_PER_SLOT)
        return;
    int slots = limit.bytes < BYTES_PER_SLOT ? 1 : (int)(limit.bytes / BYTES_PER_SLOT);
    off_t first_slot = (off_t)(limit.cgroup % UINT_MAX) * MAX_SLOTS;

    /* Any user who could open the file could also lock it, and so keep pods from starting. */
    mkdir(QUEUE_DIRECTORY, 0700);
    int fd = open(QUEUE_FILE, O_WRONLY | O_CREAT | O_NOFOLLOW, 0600);
    if (fd < 0)
        return;
    setenv("MESHNET_CNI_QUEUED", "1", 1);
    time_t arrival = now();
    take_slot(fd, first_slot, slots, verb);
    yield_to_other_plugins(slots, arrival + YIELD_SECONDS);
}
