/* An LD_PRELOAD shim that reports each completed side effect to the socket CRASH_SOCKET, and blocks the
 * calling thread until the test closes the connection.
 *
 * A report is "HOST ACTION PATH", a newline, and the bytes written. HOST is the value of CRASH_HOST.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

/* Reports a successful system call on `name`, relative to `file`. Returns the result of that call. */
static long report(long result, const char *action, int file, const char *name, const void *bytes) {
    const char *path = getenv("CRASH_SOCKET"), *host = getenv("CRASH_HOST");
    if (result < 0 || !path || !host) return result;
    char link[32], base[PATH_MAX] = {0}, line[2 * PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (file != AT_FDCWD && readlink(link, base, sizeof base - 1) < 0) return result;
    snprintf(line, sizeof line, "%s %s %s%s%s\n", host, action, base, *base && *name ? "/" : "", name);

    struct sockaddr_un address = {.sun_family = AF_UNIX};
    strncpy(address.sun_path, path, sizeof address.sun_path - 1);
    int test = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (connect(test, (struct sockaddr *)&address, sizeof address) == 0) {
        send(test, line, strlen(line), MSG_NOSIGNAL);
        if (bytes) send(test, bytes, (size_t)result, MSG_NOSIGNAL);
        shutdown(test, SHUT_WR);
        while (read(test, line, 1) < 0 && errno == EINTR) {}
    }
    close(test);
    return result;
}

int rename(const char *from, const char *to) {
    return report(syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0), "rename", AT_FDCWD, to, NULL);
}

int mkdir(const char *path, mode_t mode) {
    return report(syscall(SYS_mkdirat, AT_FDCWD, path, mode), "mkdir", AT_FDCWD, path, NULL);
}

int unlinkat(int dir, const char *name, int flags) {
    return report(syscall(SYS_unlinkat, dir, name, flags), "remove", dir, name, NULL);
}

int unlink(const char *path) { return unlinkat(AT_FDCWD, path, 0); }

int rmdir(const char *path) { return unlinkat(AT_FDCWD, path, AT_REMOVEDIR); }

int fsync(int file) { return report(syscall(SYS_fsync, file), "sync", file, "", NULL); }

/* Raft appends to its log with this call. It also preallocates the log with zeros, which changes nothing. */
ssize_t pwrite64(int file, const void *buffer, size_t size, off64_t offset) {
    const char *bytes = buffer;
    long written = syscall(SYS_pwrite64, file, buffer, size, offset);
    if (!size || (!bytes[0] && !memcmp(bytes, bytes + 1, size - 1))) return written;
    return report(written, "write", file, "", buffer);
}
