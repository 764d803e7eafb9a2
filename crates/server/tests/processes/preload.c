// Imitates a failing disk, NFS and DNS for a server, without privileges. See preload.rs.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netdb.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

// A negative offset stands for the position of the file.
static int is_bad(int fd, off64_t offset) {
    struct stat file;
    if (fstat(fd, &file) != 0 || !S_ISREG(file.st_mode) || !(file.st_mode & S_ISVTX)) return 0;
    if ((offset < 0 ? lseek(fd, 0, SEEK_CUR) : offset) >= 512) return 0;
    errno = EIO;
    return 1;
}

ssize_t read(int fd, void *to, size_t len) {
    return is_bad(fd, -1) ? -1 : REAL(read)(fd, to, len);
}

ssize_t pread(int fd, void *to, size_t len, off_t offset) {
    return is_bad(fd, offset) ? -1 : REAL(pread)(fd, to, len, offset);
}

ssize_t pread64(int fd, void *to, size_t len, off64_t offset) {
    return is_bad(fd, offset) ? -1 : REAL(pread64)(fd, to, len, offset);
}

static void wait_while_frozen(void) {
    const char *marker = getenv("FROZEN_MARKER");
    while (marker && access(marker, F_OK) == 0) usleep(10000);
}

// The log's direct writes need no separate sync.
ssize_t pwrite64(int fd, const void *from, size_t len, off64_t offset) {
    wait_while_frozen();
    return REAL(pwrite64)(fd, from, len, offset);
}

int fsync(int fd) {
    wait_while_frozen();
    return REAL(fsync)(fd);
}

static int is_manifest(int fd) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/MANIFEST-");
}

// A server in a test has fewer files open.
#define MAX_DESCRIPTORS 1024

// As on Linux, a failure is reported once to each descriptor that is open at the time, and the unwritten data can still be
// read. The request is replaced by a report of the number of bytes that the disk has.
static int has_sync_failed(int fd, const char *request, const char *report) {
    static long synced_bytes;
    static char is_unreported[MAX_DESCRIPTORS];

    int is_writer = (fcntl(fd, F_GETFL) & O_ACCMODE) != O_RDONLY;
    if (is_writer && rename(request, report) == 0) {
        FILE *file = fopen(report, "w");
        fprintf(file, "%ld", synced_bytes);
        fclose(file);
        for (int open = 0; open < MAX_DESCRIPTORS; open++) is_unreported[open] = is_manifest(open);
    }

    if (fd < MAX_DESCRIPTORS && is_unreported[fd]) {
        is_unreported[fd] = 0;
        return 1;
    }

    struct stat file;
    if (fstat(fd, &file) == 0) synced_bytes = file.st_size;
    return 0;
}

static int sync_manifest(int fd, const char *request, const char *report) {
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    pthread_mutex_lock(&lock);
    int has_failed = has_sync_failed(fd, request, report);
    pthread_mutex_unlock(&lock);

    if (!has_failed) return REAL(fdatasync)(fd);
    errno = EIO;
    return -1;
}

int fdatasync(int fd) {
    wait_while_frozen();
    const char *request = getenv("FAIL_SYNC_REQUEST"), *report = getenv("FAIL_SYNC_REPORT");
    return request && report && is_manifest(fd) ? sync_manifest(fd, request, report) : REAL(fdatasync)(fd);
}

int flock(int fd, int operation) {
    int mode = fcntl(fd, F_GETFL) & O_ACCMODE;
    if (((operation & LOCK_EX) && mode == O_RDONLY) || ((operation & LOCK_SH) && mode == O_WRONLY)) {
        errno = EBADF;
        return -1;
    }
    return REAL(flock)(fd, operation);
}

int getaddrinfo(const char *host, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    return REAL(getaddrinfo)(host && strstr(host, ".test") ? "127.0.0.1" : host, service, hints, found);
}
