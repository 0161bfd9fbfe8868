/* An LD_PRELOAD shim that injects disk faults, clock jumps and crashes into a member. Controlled by files:
 *
 * FAULTS_DISK
 *   (empty or absent)  no fault
 *   eio                every sync fails with EIO
 *   eio once           one sync fails with EIO, and those after it succeed
 *   slow MS            every sync is delayed by MS milliseconds
 *   hang               every sync blocks until the file changes
 *   reads hang         every read of a state table blocks and appends one byte to FAULTS_DISK.held
 *
 * FAULTS_DISK.crash, read at process start
 *   CHANGES            kills the process and removes the file after this many writes, syncs and directory
 *                      changes; if the last change is a write, only half of it is written
 *
 * FAULTS_CLOCK
 *   SECONDS            added to the wall clock; monotonic clocks are unaffected
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static void order(const char *name, char *text, size_t size) {
    const char *path = getenv(name);
    text[0] = 0;
    if (!path) return;
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0) return;
    ssize_t length = read(file, text, size - 1);
    close(file);
    text[length > 0 ? length : 0] = 0;
}

static int disturbed(void) {
    static atomic_flag failed = ATOMIC_FLAG_INIT;
    char text[32];
    for (;;) {
        order("FAULTS_DISK", text, sizeof text);
        if (strncmp(text, "hang", 4) != 0) break;
        usleep(10 * 1000);
    }
    int once = strncmp(text, "eio once", 8) == 0;
    if (strncmp(text, "eio", 3) == 0 && !(once && atomic_flag_test_and_set(&failed))) {
        errno = EIO;
        return -1;
    }
    if (strncmp(text, "slow ", 5) == 0) usleep((useconds_t)atoi(text + 5) * 1000);
    return 0;
}

/* Disk changes remaining before the crash. */
static atomic_long changes_left = LONG_MAX;

static void crash_file(char *path, size_t size) {
    snprintf(path, size, "%s.crash", getenv("FAULTS_DISK"));
}

__attribute__((constructor)) static void read_crash(void) {
    char path[512], text[32] = {0};
    if (!getenv("FAULTS_DISK")) return;
    crash_file(path, sizeof path);
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0) return;
    if (read(file, text, sizeof text - 1) > 0) atomic_store(&changes_left, atol(text));
    close(file);
}

/* Whether this is the last change before the crash. Later changes by other threads block forever. */
static int is_last_change(void) {
    if (atomic_load(&changes_left) == LONG_MAX) return 0;
    long before = atomic_fetch_sub(&changes_left, 1);
    while (before <= 0) pause();
    return before == 1;
}

static void crash(void) {
    char path[512];
    crash_file(path, sizeof path);
    syscall(SYS_unlink, path);
    syscall(SYS_kill, getpid(), SIGKILL);
    for (;;) pause();
}

static void change(void) {
    if (is_last_change()) crash();
}

/* Only file writes count; log output and sockets do not. */
static int is_last_write(int file) {
    struct stat kind;
    if (atomic_load(&changes_left) == LONG_MAX || file <= 2 || fstat(file, &kind) || !S_ISREG(kind.st_mode)) return 0;
    return is_last_change();
}

ssize_t write(int file, const void *buffer, size_t size) {
    int last = is_last_write(file);
    ssize_t written = syscall(SYS_write, file, buffer, last ? size / 2 : size);
    if (last) crash();
    return written;
}

ssize_t pwrite64(int file, const void *buffer, size_t size, off64_t offset) {
    int last = is_last_write(file);
    ssize_t written = syscall(SYS_pwrite64, file, buffer, last ? size / 2 : size, offset);
    if (last) crash();
    return written;
}

ssize_t pwrite(int file, const void *buffer, size_t size, off_t offset) {
    return pwrite64(file, buffer, size, offset);
}

int rename(const char *from, const char *to) {
    change();
    return (int)syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
}

int unlink(const char *path) {
    change();
    return (int)syscall(SYS_unlinkat, AT_FDCWD, path, 0);
}

typedef int (*sync_call)(int);

int fsync(int file) {
    change();
    sync_call real = (sync_call)dlsym(RTLD_NEXT, "fsync");
    return disturbed() ? -1 : real(file);
}

int fdatasync(int file) {
    change();
    sync_call real = (sync_call)dlsym(RTLD_NEXT, "fdatasync");
    return disturbed() ? -1 : real(file);
}

static void say_held(void) {
    char path[512];
    snprintf(path, sizeof path, "%s.held", getenv("FAULTS_DISK"));
    int file = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (file < 0) return;
    if (write(file, "x", 1) != 1) abort();
    close(file);
}

static void wait_to_read(int file) {
    char link[32], path[512], text[32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, sizeof path);
    if (length < 4 || memcmp(path + length - 4, ".sst", 4) != 0) return;
    for (int said = 0;; said = 1) {
        order("FAULTS_DISK", text, sizeof text);
        if (strncmp(text, "reads hang", 10) != 0) return;
        if (!said) say_held();
        usleep(10 * 1000);
    }
}

typedef ssize_t (*read_call)(int, void *, size_t, off64_t);

ssize_t pread(int file, void *buffer, size_t size, off_t offset) {
    read_call real = (read_call)dlsym(RTLD_NEXT, "pread64");
    wait_to_read(file);
    return real(file, buffer, size, offset);
}

ssize_t pread64(int file, void *buffer, size_t size, off64_t offset) {
    read_call real = (read_call)dlsym(RTLD_NEXT, "pread64");
    wait_to_read(file);
    return real(file, buffer, size, offset);
}

/* Clocks are read often, so the file is checked every 20 ms instead of on every call. */
static long jump(void) {
    static _Atomic long seconds, looked_ms;
    struct timespec now;
    syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &now);
    long now_ms = now.tv_sec * 1000 + now.tv_nsec / 1000000;
    if (now_ms - atomic_load(&looked_ms) >= 20) {
        char text[32];
        int error = errno;
        atomic_store(&looked_ms, now_ms);
        order("FAULTS_CLOCK", text, sizeof text);
        errno = error;
        atomic_store(&seconds, atol(text));
    }
    return atomic_load(&seconds);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int failed = (int)syscall(SYS_clock_gettime, clock, time);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) time->tv_sec += jump();
    return failed;
}
