// Forwards IPv4 packets between TUN devices with a fixed delay, because not every kernel has netem.
// A relay in Python would add jitter and take CPU time from the servers.
//
// Usage: relay MOVER_RTT_US SERVER_RTT_US FD...
// The Nth descriptor belongs to the host x.x.x.N. The mover runs on the first host.
#define _GNU_SOURCE
#include <err.h>
#include <poll.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/prctl.h>
#include <sys/queue.h>
#include <time.h>
#include <unistd.h>

enum { IDLE_WAIT_US = 500000, IPV4_HEADER_BYTES = 20, DESTINATION_HOST_OFFSET = 19 };

struct packet {
    STAILQ_ENTRY(packet) next;
    int64_t due_us;
    int device;
    size_t length;
    unsigned char bytes[];
};

// All packets of a link have the same delay, so they become due in the order of their arrival.
struct link {
    STAILQ_HEAD(, packet) packets;
    int64_t delay_us;
};

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

static void enqueue(struct link *link, int device, const unsigned char *bytes, size_t length) {
    struct packet *packet = malloc(sizeof *packet + length);
    if (!packet) err(1, "cannot queue a packet");
    packet->due_us = now_us() + link->delay_us;
    packet->device = device;
    packet->length = length;
    memcpy(packet->bytes, bytes, length);
    STAILQ_INSERT_TAIL(&link->packets, packet, next);
}

// Delivers the packets that are due, and returns the time at which to call again.
static int64_t deliver(struct link *link) {
    struct packet *packet;
    while ((packet = STAILQ_FIRST(&link->packets)) && packet->due_us <= now_us()) {
        if (write(packet->device, packet->bytes, packet->length) < 0) warn("cannot deliver a packet");
        STAILQ_REMOVE_HEAD(&link->packets, next);
        free(packet);
    }
    return packet ? packet->due_us : now_us() + IDLE_WAIT_US;
}

int main(int argc, char **argv) {
    if (argc < 4) errx(2, "usage: relay MOVER_RTT_US SERVER_RTT_US FD...");
    struct link mover = {STAILQ_HEAD_INITIALIZER(mover.packets), atol(argv[1]) / 2};
    struct link servers = {STAILQ_HEAD_INITIALIZER(servers.packets), atol(argv[2]) / 2};
    int hosts = argc - 3;
    struct pollfd devices[hosts];
    for (int host = 0; host < hosts; host++) {
        devices[host] = (struct pollfd){.fd = atoi(argv[3 + host]), .events = POLLIN};
    }
    // The default slack of 50 us would lengthen a short delay by half.
    prctl(PR_SET_TIMERSLACK, 1);

    for (;;) {
        int64_t mover_due_us = deliver(&mover);
        int64_t servers_due_us = deliver(&servers);
        int64_t wait_us = MIN(mover_due_us, servers_due_us) - now_us();
        struct timespec timeout = {.tv_nsec = MIN(MAX(wait_us, 0), IDLE_WAIT_US) * 1000};
        if (ppoll(devices, hosts, &timeout, NULL) < 0) err(1, "cannot poll the devices");

        for (int from = 0; from < hosts; from++) {
            if (!devices[from].revents) continue;
            unsigned char bytes[65536];
            ssize_t length = read(devices[from].fd, bytes, sizeof bytes);
            if (length < 0) err(1, "cannot read from host %d", from + 1);
            if (length < IPV4_HEADER_BYTES || bytes[0] >> 4 != 4) continue;
            int to = bytes[DESTINATION_HOST_OFFSET] - 1;
            if (to < 0 || to >= hosts) continue;
            enqueue(from == 0 || to == 0 ? &mover : &servers, devices[to].fd, bytes, length);
        }
    }
}
