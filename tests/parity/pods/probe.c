// The process of most containers. It ignores its arguments, prints what it is allowed to do, and waits for a signal.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/utsname.h>
#include <unistd.h>

static void report(const char *name, long result) { printf("probe %s: %s\n", name, result < 0 ? strerror(errno) : "ok"); }

static void try_open(const char *path, int flags) {
	int file = open(path, flags | O_NONBLOCK | O_NOCTTY);
	report(path, file);
	close(file);
}

static void try_socket(const char *name, int type, int protocol, int port) {
	struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port)};
	int file = socket(AF_INET, type, protocol), on = 1;
	if (file >= 0) setsockopt(file, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
	report(name, file < 0 ? file : bind(file, (struct sockaddr *)&address, sizeof address));
	close(file);
}

int main(void) {
	int signals[] = {SIGTERM, SIGINT, SIGQUIT, SIGUSR1, SIGRTMIN + 3};
	for (int i = 0; i < 5; i++) signal(signals[i], _exit);
	struct utsname names;
	uname(&names);
	printf("probe hostname: %s\nprobe session leader: %d\nprobe init: %d\n", names.nodename, getsid(0) == getpid(), getpid() == 1);
	try_socket("port 80", SOCK_STREAM, 0, 80);
	try_socket("ping", SOCK_DGRAM, IPPROTO_ICMP, 0);
	try_socket("raw socket", SOCK_RAW, IPPROTO_ICMP, 0);
	const char *writable[] = {"/dev/null", "/dev/stdout", "/dev/stderr", "/dev/tty", "/dev/ptmx", "/dev/net/tun", "/dev/fuse", "/dev/termination-log"};
	for (int i = 0; i < 8; i++) try_open(writable[i], O_WRONLY);
	try_open("/dev/stdin", O_RDONLY);
	report("mknod", mknod("/dev/new-device", S_IFCHR | 0600, makedev(10, 229)));
	try_open("/dev/new-device", O_RDONLY);
	unlink("/dev/new-device");
	report("unshare", unshare(CLONE_FILES));
	report("keyctl", syscall(SYS_keyctl, 0, -3, 0));
	report("personality", personality(ADDR_NO_RANDOMIZE));
	report("clone3", syscall(SYS_clone3, 0, 0));
	puts("probe done: ok");
	fflush(stdout);
	for (;;) pause();
}
