// Delays packets or syncs. mod.rs compiles and runs this program, and explains both methods.
//
//   delay packets DEVICE MICROSECONDS
//   delay syncs FILE COMMAND...

#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/if_tun.h>
#include <linux/seccomp.h>
#include <linux/virtio_net.h>
#include <net/if.h>
#include <netinet/ip.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/queue.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// A packet, or the response that lets a system call continue.
struct held {
    STAILQ_ENTRY(held) link;
    int64_t due_micros;
    size_t size;
    char bytes[];
};

// Items have the same delay, so the first one is due next.
static STAILQ_HEAD(, held) queue = STAILQ_HEAD_INITIALIZER(queue);

static long check(long result, const char *action) {
    if (result < 0) err(1, "cannot %s", action);
    return result;
}

static int64_t now_micros(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000) + now.tv_nsec / 1000;
}

static void hold(const void *bytes, size_t size, int64_t micros) {
    struct held *item = malloc(sizeof *item + size);
    if (!item) err(1, "cannot allocate memory");

    item->due_micros = now_micros() + micros;
    item->size = size;
    memcpy(item->bytes, bytes, size);
    STAILQ_INSERT_TAIL(&queue, item, link);
}

// Releases items when they are due, and returns as soon as `fd` has input.
static void wait_for_input(int fd, void (*release)(int, const void *, size_t)) {
    for (;;) {
        struct held *first = STAILQ_FIRST(&queue);
        int64_t left = first ? first->due_micros - now_micros() : 0;
        if (first && left <= 0) {
            release(fd, first->bytes, first->size);
            STAILQ_REMOVE_HEAD(&queue, link);
            free(first);
            continue;
        }

        struct pollfd input = {.fd = fd, .events = POLLIN};
        struct timespec timeout = {left / 1000000, left % 1000000 * 1000};
        if (check(ppoll(&input, 1, first ? &timeout : NULL, NULL), "poll") > 0) return;
    }
}

// Makes this process punctual, and ends it with its parent.
static void serve(pid_t parent) {
    check(prctl(PR_SET_PDEATHSIG, SIGKILL), "follow the parent");
    if (getppid() != parent) exit(0);

    check(prctl(PR_SET_TIMERSLACK, 1), "make timers precise");
    // Real links and disks don't wait for a CPU. Only root may raise a priority, so a failure is no error.
    setpriority(PRIO_PROCESS, 0, -20);
}

static void release_packet(int tun, const void *packet, size_t size) {
    check(write(tun, packet, size), "write a packet");
}

// Returns each packet to its sender, as if its destination had sent it. Prints a line once the device exists.
static _Noreturn void delay_packets(const char *device, int64_t micros) {
    serve(getppid());
    int tun = check(open("/dev/net/tun", O_RDWR), "open /dev/net/tun");
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    snprintf(request.ifr_name, IFNAMSIZ, "%s", device);
    check(ioctl(tun, TUNSETIFF, &request), "create a tun device");
    // As with a network card, TCP counts segments of the usual size, but passes up to 64 KiB at once.
    check(ioctl(tun, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4), "enable segmentation offload");
    check(write(STDOUT_FILENO, "\n", 1), "report the device");

    static struct __attribute__((packed)) {
        struct virtio_net_hdr offload;
        struct iphdr ip;
        char payload[IP_MAXPACKET];
    } packet;
    for (;;) {
        wait_for_input(tun, release_packet);
        size_t size = check(read(tun, &packet, sizeof packet), "read a packet");
        if (packet.ip.version != 4) continue;

        // Checksums are sums, so they stay valid.
        uint32_t source = packet.ip.saddr;
        packet.ip.saddr = packet.ip.daddr;
        packet.ip.daddr = source;
        hold(&packet, size, micros);
    }
}

#define INTERCEPT(call) \
    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1), BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF)

// Returns a descriptor that reports the calls of this process and its descendants that may be syncs. `write` is left
// out, since intercepting it would slow down sockets.
static int intercept_syncs(void) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        INTERCEPT(SYS_fsync),
        INTERCEPT(SYS_fdatasync),
        INTERCEPT(SYS_pwrite64),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    // Without WAIT_KILLABLE_RECV, each signal would restart the call and its delay.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;

    check(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), "give up new privileges");
    return check(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program),
                 "intercept syncs, which needs seccomp and Linux 5.19");
}

// Reads a number from a file. Returns 0 if the file doesn't exist.
static unsigned read_number(const char *path, const char *format) {
    FILE *file = fopen(path, "r");
    if (!file && errno == ENOENT) return 0;
    if (!file) err(1, "cannot open %s", path);

    unsigned number;
    bool has_number = fscanf(file, format, &number) == 1;
    fclose(file);
    return has_number ? number : 0;
}

static bool is_sync(const struct seccomp_notif *call) {
    if (call->data.nr != SYS_pwrite64) return true;

    char path[64];
    snprintf(path, sizeof path, "/proc/%u/fdinfo/%d", call->pid, (int)call->data.args[0]);
    return read_number(path, "pos: %*s flags: %o") & O_DSYNC;
}

static void release_call(int listener, const void *response, size_t size) {
    (void)size;
    // ENOENT means that the caller was killed.
    if (ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, response) < 0 && errno != ENOENT) err(1, "cannot continue a call");
}

// Becomes the command, so that it keeps this process id. A child delays its syncs by the microseconds in the file.
static _Noreturn void delay_syncs(const char *file, char **command) {
    int listener = intercept_syncs();
    pid_t parent = getpid();
    if (check(fork(), "fork") > 0) {
        execvp(command[0], command);
        err(1, "cannot run %s", command[0]);
    }

    serve(parent);
    for (;;) {
        wait_for_input(listener, release_call);
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) < 0) {
            // A signal has interrupted the caller.
            if (errno == ENOENT) continue;
            err(1, "cannot receive a call");
        }

        struct seccomp_notif_resp response = {.id = call.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        if (is_sync(&call)) {
            hold(&response, sizeof response, read_number(file, "%u"));
        } else {
            release_call(listener, &response, sizeof response);
        }
    }
}

int main(int count, char **arguments) {
    if (count == 4 && !strcmp(arguments[1], "packets")) delay_packets(arguments[2], atoll(arguments[3]));
    if (count >= 4 && !strcmp(arguments[1], "syncs")) delay_syncs(arguments[2], arguments + 3);
    errx(2, "usage: delay packets DEVICE MICROSECONDS | delay syncs FILE COMMAND...");
}
