// A link with a delay and a limited rate between the tun devices `server` and `client`. latency.py starts it.
//
//   wire ROUND_TRIP_MS MBIT
//
// It counts serial round trips: the longest chain of packets in which each was sent after the one before had arrived.
// The file `counts` holds four 64-bit numbers: the length of that chain at each end, and the bytes that each end has received.
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <poll.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { SERVER, CLIENT, QUEUE = 65536 };

struct packet {
    double due;
    int64_t chain;
    int size;
    void *bytes;
};

// The packets that each end has sent, and that have not arrived yet.
static struct direction {
    struct packet packets[QUEUE];
    unsigned sent, arrived;
    double busy_until;
} directions[2];

static struct {
    int64_t chain[2], received[2];
} *counts;

static struct pollfd devices[2];
static double delay, bytes_per_second;

static double now() {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

// A bare acknowledgement of TCP continues no chain.
static bool has_payload(const unsigned char *packet, int size) {
    bool is_tcp = packet[0] == 0x45 && packet[9] == 6;
    return is_tcp && size > 20 + (packet[32] >> 4) * 4;
}

static void take_from(int end) {
    struct direction *way = &directions[end];
    unsigned char bytes[65536];
    double time = now();
    int size;
    while (way->sent - way->arrived < QUEUE && (size = read(devices[end].fd, bytes, sizeof bytes)) > 0) {
        way->busy_until = (way->busy_until < time ? time : way->busy_until) + size / bytes_per_second;
        way->packets[way->sent++ % QUEUE] = (struct packet){
            .due = way->busy_until + delay,
            .chain = has_payload(bytes, size) ? counts->chain[end] + (end == CLIENT) : 0,
            .size = size,
            .bytes = memcpy(malloc(size), bytes, size),
        };
    }
}

// Delivers the packets that are due. Returns the seconds until the next one is, but at most `longest`.
static double deliver_from(int end, double longest) {
    struct direction *way = &directions[end];
    for (; way->arrived != way->sent; way->arrived++) {
        struct packet *packet = &way->packets[way->arrived % QUEUE];
        double left = packet->due - now();
        if (left > 0) return left < longest ? left : longest;
        if (packet->chain > counts->chain[!end]) counts->chain[!end] = packet->chain;
        counts->received[!end] += write(devices[!end].fd, packet->bytes, packet->size);
        free(packet->bytes);
    }
    return longest;
}

int main(int count, char **arguments) {
    if (count != 3) return 2;
    delay = atof(arguments[1]) / 2000;
    bytes_per_second = atof(arguments[2]) * 125000;
    counts = mmap(nullptr, sizeof *counts, PROT_READ | PROT_WRITE, MAP_SHARED, open("counts", O_RDWR), 0);
    for (int end = SERVER; end <= CLIENT; end++) {
        struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI};
        strcpy(request.ifr_name, end == CLIENT ? "client" : "server");
        devices[end] = (struct pollfd){.fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK), .events = POLLIN};
        if (counts == MAP_FAILED || ioctl(devices[end].fd, TUNSETIFF, &request)) return 1;
    }
    for (;;) {
        take_from(SERVER);
        take_from(CLIENT);
        double wait = deliver_from(CLIENT, deliver_from(SERVER, 0.5));
        ppoll(devices, 2, &(struct timespec){.tv_nsec = wait * 1e9}, nullptr);
    }
}
