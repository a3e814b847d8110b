/* UDP load generator and echo server for the benchmarks.
 *
 *   datagrams serve PORT
 *   datagrams echo ADDRESS PORT SECONDS SIZE     keeps one datagram in flight on each of 64 flows; prints datagrams/s,
 *                                                counting both directions
 *   datagrams flows ADDRESS PORT SOURCE COUNT    exchanges one datagram from each of COUNT ports; prints flows/s
 */
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#define FLOWS 64
#define FIRST_PORT 32768

static char buffer[1 << 16];

static void check(int is_ok, const char *action) {
    if (is_ok) return;
    perror(action);
    exit(1);
}

static double elapsed(const struct timespec *start) {
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    return end.tv_sec - start->tv_sec + (end.tv_nsec - start->tv_nsec) / 1e9;
}

static int bound_socket(const char *address, int port) {
    struct sockaddr_in own = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = inet_addr(address)};
    int fd = socket(AF_INET, SOCK_DGRAM, 0);
    check(!bind(fd, (struct sockaddr *)&own, sizeof own), "bind");
    return fd;
}

/* Return a socket that has exchanged one datagram. A lost datagram is an error, so no result hides any loss. */
static int open_flow(const char *source, int port, const struct sockaddr_in *to) {
    struct timeval timeout = {.tv_sec = 5};
    int fd = bound_socket(source, port);
    setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    check(!connect(fd, (const struct sockaddr *)to, sizeof *to), "connect");
    check(send(fd, buffer, 100, 0) == 100 && recv(fd, buffer, sizeof buffer, 0) == 100, "first datagram");
    return fd;
}

static void serve(int port) {
    int fd = bound_socket("0.0.0.0", port), bytes = 4 << 20;
    setsockopt(fd, SOL_SOCKET, SO_RCVBUFFORCE, &bytes, sizeof bytes);
    puts("ready");
    fflush(stdout);
    for (;;) {
        struct sockaddr_in from;
        socklen_t length = sizeof from;
        ssize_t size = recvfrom(fd, buffer, sizeof buffer, 0, (struct sockaddr *)&from, &length);
        if (size >= 0) sendto(fd, buffer, size, 0, (struct sockaddr *)&from, length);
    }
}

static void bench_echo(const struct sockaddr_in *to, double seconds, int size) {
    struct epoll_event ready[FLOWS];
    struct timespec start;
    int poll = epoll_create1(0), fds[FLOWS];
    long answers = 0;
    for (int i = 0; i < FLOWS; i++) {
        fds[i] = open_flow("0.0.0.0", 0, to);
        epoll_ctl(poll, EPOLL_CTL_ADD, fds[i], &(struct epoll_event){.events = EPOLLIN, .data.fd = fds[i]});
    }
    clock_gettime(CLOCK_MONOTONIC, &start);
    for (int i = 0; i < FLOWS; i++) check(send(fds[i], buffer, size, 0) == size, "send");
    for (int in_flight = FLOWS; in_flight;) {
        int count = epoll_wait(poll, ready, FLOWS, 5000), is_over = elapsed(&start) > seconds;
        check(count > 0, "a datagram was lost");
        for (int i = 0; i < count; i++, answers++) {
            check(recv(ready[i].data.fd, buffer, sizeof buffer, 0) == size, "recv");
            if (is_over) in_flight--;
            else check(send(ready[i].data.fd, buffer, size, 0) == size, "send");
        }
    }
    printf("%.1f\n", 2 * answers / elapsed(&start));
}

static void bench_flows(const struct sockaddr_in *to, const char *source, int count) {
    struct timespec start;
    clock_gettime(CLOCK_MONOTONIC, &start);
    for (int i = 0; i < count; i++) close(open_flow(source, FIRST_PORT + i, to));
    printf("%.1f\n", count / elapsed(&start));
}

int main(int argc, char **argv) {
    if (argc == 3 && !strcmp(argv[1], "serve")) serve(atoi(argv[2]));
    if (argc != 6) {
        fputs("usage: datagrams serve PORT | echo ADDRESS PORT SECONDS SIZE | flows ADDRESS PORT SOURCE COUNT\n", stderr);
        return 2;
    }
    struct sockaddr_in to = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[3])), .sin_addr.s_addr = inet_addr(argv[2])};
    if (!strcmp(argv[1], "echo")) bench_echo(&to, atof(argv[4]), atoi(argv[5]));
    else bench_flows(&to, argv[4], atoi(argv[5]));
    return 0;
}
