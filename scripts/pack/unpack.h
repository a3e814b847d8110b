/* Unpacks the bundle that dist/meshnet contains, once for each build. It is part of command.c.
 *
 * The files stay, because meshnet starts processes that outlive the command, such as the one that rolls a change back.
 * A later build deletes them once no process uses them.
 * PAYLOAD is a zlib stream of PAYLOAD_SIZE bytes. Each entry is "MODE SIZE PATH", a NUL, and the file's content. */

#include <dirent.h>
#include <ftw.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <zlib.h>

__asm__(".section .rodata\npayload_start:\n.incbin \"" PAYLOAD "\"\npayload_end:\n.previous");
extern const unsigned char payload_start[] __attribute__((visibility("hidden")));
extern const unsigned char payload_end[] __attribute__((visibility("hidden")));

#define SYSTEM_DIRECTORY "/var/lib/meshnet"
/* This file is written first and never read, so a cleaner of old temporary files deletes it no later than the others. */
#define MARKER "unpacked"
#define STAGING ".unpacking"

/* Return whether no other user can replace anything on a path, which has no symlinks. In a user namespace, root's
 * directories have another uid, so the owner of / stands for root. */
static bool is_protected(const char *path)
{
    struct stat root, status;
    if (stat("/", &root) != 0)
        return false;
    char *ancestor = format("%s", path);
    for (bool is_last = true; *ancestor != '\0'; *strrchr(ancestor, '/') = '\0', is_last = false) {
        if (lstat(ancestor, &status) != 0 || !S_ISDIR(status.st_mode))
            return false;
        /* All users that a namespace doesn't map share that uid, so it proves nothing about a directory in /tmp. */
        bool is_roots = status.st_uid == 0 || (!is_last && status.st_uid == root.st_uid);
        bool is_shared = (status.st_mode & (S_IWGRP | S_IWOTH)) && (is_last || !(status.st_mode & S_ISVTX));
        if (is_shared || !(is_roots || status.st_uid == geteuid()))
            return false;
    }
    return true;
}

static int remove_entry(const char *path, const struct stat *status, int type, struct FTW *position)
{
    (void)status, (void)type, (void)position;
    return remove(path);
}

static void remove_tree(const char *path)
{
    nftw(path, remove_entry, 16, FTW_DEPTH | FTW_PHYS | FTW_MOUNT);
}

static bool write_file(const char *path, mode_t mode, const char *content, size_t size)
{
    int fd = open(path, O_WRONLY | O_CREAT | O_EXCL, mode);
    if (fd < 0)
        return false;
    ssize_t length = 0;
    while (size > 0 && (length = write(fd, content, size)) > 0)
        content += length, size -= (size_t)length;
    return close(fd) == 0 && size == 0;
}

/* Write the payload's entries into a new directory. Return false and set errno on failure. */
static bool write_bundle(const char *directory)
{
    uLongf size = PAYLOAD_SIZE;
    char *archive = malloc(size);
    if (archive == NULL)
        return false;
    int result = uncompress((Bytef *)archive, &size, payload_start, (uLong)(payload_end - payload_start));
    if (result != Z_OK || size != PAYLOAD_SIZE)
        fail("this executable is damaged: download or build it again");
    bool is_written = mkdir(directory, 0755) == 0 && write_file(format("%s/" MARKER, directory), 0644, "", 0);
    for (char *entry = archive; is_written && entry < archive + size;) {
        mode_t mode = (mode_t)strtoul(entry, &entry, 8);
        size_t length = strtoul(entry, &entry, 10);
        char *path = format("%s/%s", directory, entry + 1), *content = entry + strlen(entry) + 1;
        is_written = S_ISDIR(mode) ? mkdir(path, 0755) == 0 : write_file(path, mode & 0755, content, length);
        entry = content + length;
    }
    free(archive);
    return is_written;
}

/* Unpack into `bundle`, which appears only when it is complete and on disk. Return false and set errno on failure. */
static bool unpack(const char *parent, const char *bundle, const char *marker)
{
    int lock = open(parent, O_RDONLY | O_DIRECTORY);
    if (lock < 0)
        return false;
    /* Without the lock, a command that starts at the same time would delete the staging directory. */
    bool is_ready = flock(lock, LOCK_EX) == 0;
    const char *staging = format("%s/" STAGING, parent);
    if (is_ready && access(marker, F_OK) != 0) {
        remove_tree(staging);
        remove_tree(bundle);
        is_ready = write_bundle(staging) && syncfs(lock) == 0 && rename(staging, bundle) == 0;
    }
    int error = errno;
    if (!is_ready)
        remove_tree(staging);
    close(lock);
    errno = error;
    return is_ready;
}

/* Return whether a process may run from the bundle of this name. */
static bool is_in_use(const char *name)
{
    DIR *processes = opendir("/proc");
    if (processes == NULL)
        return true;
    bool is_used = false;
    char *line = NULL;
    size_t size = 0;
    for (struct dirent *entry; !is_used && (entry = readdir(processes)) != NULL;) {
        if (atoi(entry->d_name) == 0)
            continue;
        /* Its command line names the bundle's interpreter. Unlike the mappings, any user can read it. */
        FILE *arguments = fopen(format("/proc/%s/cmdline", entry->d_name), "re");
        if (arguments == NULL)
            continue;
        while (!is_used && getdelim(&line, &size, '\0', arguments) > 0)
            is_used = strstr(line, name) != NULL;
        fclose(arguments);
    }
    free(line);
    closedir(processes);
    return is_used;
}

/* Return whether a directory is the bundle of a lower version, or one of this version that was unpacked earlier. */
static bool is_older(const char *parent, const char *name)
{
    const char *hash = strrchr(name, '-'), *own_hash = strrchr(BUILD, '-');
    if (hash == NULL || strlen(hash) != strlen(own_hash) || strspn(hash, "-0123456789abcdef") != strlen(hash))
        return false;
    struct stat other, own;
    if (stat(format("%s/%s/" MARKER, parent, name), &other) != 0 || other.st_uid != geteuid())
        return false;
    int order = strverscmp(strndup(name, (size_t)(hash - name)), strndup(BUILD, strlen(BUILD) - strlen(own_hash)));
    if (order != 0)
        return order < 0;
    return stat(format("%s/" BUILD "/" MARKER, parent), &own) == 0 && other.st_mtime < own.st_mtime;
}

/* Delete the unused older bundles. Each is renamed first, so that its executable never finds half of it. */
static void delete_older_bundles(const char *parent)
{
    DIR *bundles = opendir(parent);
    if (bundles == NULL)
        return;
    const char *staging = format("%s/" STAGING, parent);
    for (struct dirent *entry; (entry = readdir(bundles)) != NULL;) {
        if (!is_older(parent, entry->d_name) || flock(dirfd(bundles), LOCK_EX | LOCK_NB) != 0)
            continue;
        remove_tree(staging);
        if (!is_in_use(entry->d_name) && rename(format("%s/%s", parent, entry->d_name), staging) == 0)
            remove_tree(staging);
    }
    closedir(bundles);
}

/* Return the bundle in `directory`, and unpack it if necessary. On failure, return NULL and set `problem`. */
static const char *bundle_in(const char *directory, const char **problem)
{
    bool exists = mkdir(directory, 0755) == 0 || errno == EEXIST;
    const char *parent = exists ? realpath(directory, NULL) : NULL;
    struct statvfs file_system;
    if (parent == NULL || statvfs(parent, &file_system) != 0) {
        *problem = strerror(errno);
    } else if (!is_protected(parent)) {
        *problem = "another user can change it or a directory above it";
    } else if (file_system.f_flag & ST_NOEXEC) {
        *problem = "it is mounted with noexec";
    } else if (strpbrk(parent, ":;$") != NULL) {
        *problem = "the dynamic loader cannot use a path with one of : ; $";
    } else {
        const char *bundle = format("%s/" BUILD, parent), *marker = format("%s/" MARKER, bundle);
        if (access(marker, F_OK) == 0 || unpack(parent, bundle, marker)) {
            delete_older_bundles(parent);
            return bundle;
        }
        *problem = strerror(errno);
    }
    return NULL;
}

/* Return the value of a variable if it is an absolute path, and otherwise NULL. */
static const char *path_variable(const char *name)
{
    const char *value = getenv(name);
    return value != NULL && value[0] == '/' ? value : NULL;
}

/* Return the directory of the unpacked bundle. Exit if no directory can hold it. */
static const char *unpacked_bundle(void)
{
    const char *chosen = getenv("MESHNET_UNPACK_DIR"), *cache = path_variable("XDG_CACHE_HOME");
    const char *home = path_variable("HOME"), *temporary = path_variable("TMPDIR");
    if (cache == NULL && home != NULL)
        cache = format("%s/.cache", home);
    bool is_chosen = chosen != NULL && *chosen != '\0';
    const char *directories[] = {
        is_chosen ? chosen : SYSTEM_DIRECTORY,
        cache ? format("%s/meshnet", cache) : NULL,
        format("%s/meshnet-%u", temporary ? temporary : "/tmp", geteuid()),
    };
    const char *problems = "";
    mode_t user_mask = umask(022); /* a proxy reads the modules after it has changed to another user */
    for (int i = 0; i < (is_chosen ? 1 : 3); i++) {
        if (directories[i] == NULL)
            continue;
        struct stat status;
        /* Under sudo, HOME may be another user's, who could not use a ~/.cache that root has made. */
        if (i == 1 && home != NULL && stat(home, &status) == 0 && status.st_uid == geteuid())
            mkdir(cache, 0700);
        const char *problem = "", *bundle = bundle_in(directories[i], &problem);
        if (bundle != NULL) {
            umask(user_mask);
            return bundle;
        }
        problems = format("%s  %s: %s\n", problems, directories[i], problem);
    }
    fail(format("cannot unpack the bundled Python\n%shint: set MESHNET_UNPACK_DIR to a directory of your own", problems));
}
