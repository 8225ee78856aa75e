/*
 * A library for LD_PRELOAD that makes system calls on the files of a member fail, as a broken disk
 * or too many open files would, or that kills the process before such a call.
 *
 * FAIL_BELOW  only calls on paths that contain this text fail
 * FAIL_CALL   the kind of call: open, stat, list, read, sync or remove
 * FAIL_NTH    the number of the call that fails, counted from 1
 * FAIL_ON     if set, all later calls fail too
 * FAIL_ERRNO  the error number; "kill" to end the process instead
 *
 * Prints "shim: failed ..." to standard error for each failed call.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static int seen;

/* sled opens 78 slab files in a row. Only one of them is tested. */
static int is_repeated(const char *path) {
    const char *slab = strstr(path, "/slabs/");
    return slab && strcmp(slab, "/slabs/64");
}

static int fails(const char *call, const char *path) {
    const char *wanted = getenv("FAIL_CALL"), *below = getenv("FAIL_BELOW");
    if (!wanted || !below || !path || strcmp(call, wanted)) return 0;
    if (!strstr(path, below) || is_repeated(path)) return 0;
    int number = __sync_add_and_fetch(&seen, 1), nth = atoi(getenv("FAIL_NTH"));
    if (number < nth || (number > nth && !getenv("FAIL_ON"))) return 0;
    char text[600];
    int length = snprintf(text, sizeof text, "shim: failed %s of %s\n", call, path);
    if (write(2, text, length) < 0) abort();
    if (!strcmp(getenv("FAIL_ERRNO"), "kill")) kill(getpid(), SIGKILL);
    errno = atoi(getenv("FAIL_ERRNO"));
    return 1;
}

static int fails_on(const char *call, int fd) {
    char link[64], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length < 0) return 0;
    path[length] = 0;
    return fails(call, path);
}

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

#define OPEN(name)                                                                                     \
    int name(const char *path, int flags, ...) {                                                       \
        va_list rest;                                                                                  \
        va_start(rest, flags);                                                                         \
        int mode = va_arg(rest, int);                                                                  \
        va_end(rest);                                                                                  \
        return fails("open", path) ? -1 : REAL(name)(path, flags, mode);                               \
    }
OPEN(open)
OPEN(open64)

DIR *opendir(const char *path) { return fails("open", path) ? NULL : REAL(opendir)(path); }

struct dirent64 *readdir64(DIR *dir) {
    return fails_on("list", dirfd(dir)) ? NULL : REAL(readdir64)(dir);
}

int statx(int fd, const char *path, int flags, unsigned mask, struct statx *about) {
    /* Rust calls statx once without a path, to see if the call exists. The header declares that the
     * path is never null, so without `volatile` the compiler could remove the check. */
    const char *volatile asked = path;
    int failed = asked && (*asked ? fails("stat", path) : fails_on("stat", fd));
    return failed ? -1 : REAL(statx)(fd, path, flags, mask, about);
}

ssize_t read(int fd, void *to, size_t bytes) {
    return fails_on("read", fd) ? -1 : REAL(read)(fd, to, bytes);
}

ssize_t pread64(int fd, void *to, size_t bytes, off64_t at) {
    return fails_on("read", fd) ? -1 : REAL(pread64)(fd, to, bytes, at);
}

int fsync(int fd) { return fails_on("sync", fd) ? -1 : REAL(fsync)(fd); }

int fdatasync(int fd) { return fails_on("sync", fd) ? -1 : REAL(fdatasync)(fd); }

int unlink(const char *path) { return fails("remove", path) ? -1 : REAL(unlink)(path); }

int unlinkat(int dir, const char *name, int flags) {
    return fails_on("remove", dir) ? -1 : REAL(unlinkat)(dir, name, flags);
}
