/* LD_PRELOAD library that injects faults into files under $DISK_SHIM_UNDER.
 *
 * The first character in the file $DISK_SHIM_FILE selects the fault:
 *   "eio"   syncs fail with EIO
 *   "base"  only syncs of database (.db) files fail with EIO
 *   "slow"  syncs take 400 ms longer
 *   "hang"  syncs do not return
 *   "full"  writes fail with ENOSPC
 * Any other character disables injection.
 *
 * Each failed or delayed sync appends "f" (fsync) or "d" (fdatasync) to $DISK_SHIM_FILE.calls. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/types.h>
#include <unistd.h>

static char read_fault(void) {
    const char *file = getenv("DISK_SHIM_FILE");
    char first = 0;
    int fd = file ? open(file, O_RDONLY | O_CLOEXEC) : -1;
    if (fd >= 0) {
        if (read(fd, &first, 1) != 1) first = 0;
        close(fd);
    }
    return first;
}

static int path_of(int fd, char *path, size_t capacity) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t size = readlink(link, path, capacity - 1);
    if (size < 0) return 0;
    path[size] = 0;
    return 1;
}

static int is_targeted(int fd) {
    const char *prefix = getenv("DISK_SHIM_UNDER");
    char path[4096];
    return prefix && path_of(fd, path, sizeof path) && strncmp(path, prefix, strlen(prefix)) == 0;
}

static int is_database(int fd) {
    char path[4096];
    return path_of(fd, path, sizeof path) && strlen(path) > 3 && strcmp(path + strlen(path) - 3, ".db") == 0;
}

static int inject_sync_fault(int fd, const char *letter) {
    char fault = is_targeted(fd) ? read_fault() : 0;
    while (fault == 'h') pause();
    if (fault != 'e' && fault != 's' && !(fault == 'b' && is_database(fd))) return 0;
    char calls[4096];
    snprintf(calls, sizeof calls, "%s.calls", getenv("DISK_SHIM_FILE"));
    int log_fd = open(calls, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    ssize_t (*real)(int, const void *, size_t) = dlsym(RTLD_NEXT, "write");
    if (log_fd >= 0) {
        real(log_fd, letter, 1);
        close(log_fd);
    }
    if (fault == 's') {
        usleep(400 * 1000);
        return 0;
    }
    errno = EIO;
    return 1;
}

static int inject_enospc(int fd) {
    if (fd <= 2 || !is_targeted(fd) || read_fault() != 'f') return 0;
    errno = ENOSPC;
    return 1;
}

int fsync(int fd) {
    int (*real)(int) = dlsym(RTLD_NEXT, "fsync");
    return inject_sync_fault(fd, "f") ? -1 : real(fd);
}

int fdatasync(int fd) {
    int (*real)(int) = dlsym(RTLD_NEXT, "fdatasync");
    return inject_sync_fault(fd, "d") ? -1 : real(fd);
}

ssize_t write(int fd, const void *bytes, size_t count) {
    ssize_t (*real)(int, const void *, size_t) = dlsym(RTLD_NEXT, "write");
    return inject_enospc(fd) ? -1 : real(fd, bytes, count);
}

ssize_t pwrite(int fd, const void *bytes, size_t count, off_t offset) {
    ssize_t (*real)(int, const void *, size_t, off_t) = dlsym(RTLD_NEXT, "pwrite");
    return inject_enospc(fd) ? -1 : real(fd, bytes, count, offset);
}

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t offset) {
    ssize_t (*real)(int, const void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pwrite64");
    return inject_enospc(fd) ? -1 : real(fd, bytes, count, offset);
}
