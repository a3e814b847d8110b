/* A stand-in for a kernel that lacks the features named in $LACKS. It is loaded with LD_PRELOAD. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/netfilter/nfnetlink.h>
#include <linux/netlink.h>
#include <netinet/in.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

#define REAL(name) ((typeof(name) *)dlsym(RTLD_NEXT, #name))
#define NEW_RULE (NFNL_SUBSYS_NFTABLES << 8 | 6)
#define FIRST_LEGACY_OPTION 64 /* IPT_SO_GET_INFO */
#define LAST_LEGACY_OPTION 69

static char features[200];

__attribute__((constructor)) static void read_features(void) { strncpy(features, getenv("LACKS") ?: "", 199); }

static int lacks(const char *feature) { return strstr(features, feature) != NULL; }

static void spoil_rule(unsigned char *body, size_t length) {
    int is_xt = memmem(body, length, "match", 6) != NULL;
    const char *names[][2] = {{is_xt ? "xt_socket" : "nft_socket", "socket"}, {"nft_fib", "fib"}, {"nft_tproxy", "tproxy"}};
    for (int i = 0; i < 3; i++) {
        char *name = memmem(body, length, names[i][1], strlen(names[i][1]) + 1);
        if (name && name[-1] == 0 && lacks(names[i][0])) name[0] = 'q';
    }
}

/* Makes each request for a lacking feature ask for one that no kernel has. */
static void spoil(int fd, struct nlmsghdr *message, int length) {
    int domain = 0, protocol = 0;
    socklen_t size = sizeof domain;
    getsockopt(fd, SOL_SOCKET, SO_DOMAIN, &domain, &size);
    getsockopt(fd, SOL_SOCKET, SO_PROTOCOL, &protocol, &size);
    for (; domain == AF_NETLINK && NLMSG_OK(message, length); message = NLMSG_NEXT(message, length)) {
        unsigned char *body = NLMSG_DATA(message);
        if (protocol == NETLINK_SOCK_DIAG && lacks(body[1] == IPPROTO_TCP ? "tcp_diag" : "udp_diag")) body[1] = 250;
        if (protocol != NETLINK_NETFILTER) continue;
        int subsystem = message->nlmsg_type >> 8;
        if (message->nlmsg_type == NEW_RULE) spoil_rule(body, NLMSG_PAYLOAD(message, 0));
        if (subsystem == NFNL_SUBSYS_CTNETLINK_TIMEOUT && lacks("cttimeout")) message->nlmsg_type |= 0xf000;
        int is_nftables = subsystem == NFNL_SUBSYS_NFTABLES || subsystem == NFNL_SUBSYS_NFT_COMPAT;
        if (is_nftables && lacks("nf_tables")) message->nlmsg_type |= 0xf000;
        if (message->nlmsg_type == NFNL_MSG_BATCH_BEGIN && lacks("nf_tables")) ((struct nfgenmsg *)body)->res_id = 0;
    }
}

ssize_t send(int fd, const void *data, size_t length, int flags) {
    spoil(fd, (void *)data, length);
    return REAL(send)(fd, data, length, flags);
}

ssize_t sendto(int fd, const void *data, size_t length, int flags, __CONST_SOCKADDR_ARG to, socklen_t size) {
    spoil(fd, (void *)data, length);
    return REAL(sendto)(fd, data, length, flags, to, size);
}

ssize_t sendmsg(int fd, const struct msghdr *header, int flags) {
    for (size_t i = 0; i < header->msg_iovlen; i++) spoil(fd, header->msg_iov[i].iov_base, header->msg_iov[i].iov_len);
    return REAL(sendmsg)(fd, header, flags);
}

int getsockopt(int fd, int level, int option, void *value, socklen_t *size) {
    int is_ip = level == IPPROTO_IP || level == IPPROTO_IPV6;
    if (is_ip && option >= FIRST_LEGACY_OPTION && option <= LAST_LEGACY_OPTION && lacks("legacy")) {
        errno = ENOPROTOOPT;
        return -1;
    }
    int is_ipv6_table = level == IPPROTO_IPV6 && option == FIRST_LEGACY_OPTION;
    if (is_ipv6_table && lacks("ip6table_nat") && (!strcmp(value, "nat") || !strcmp(value, "raw"))) {
        errno = ENOENT;
        return -1;
    }
    return REAL(getsockopt)(fd, level, option, value, size);
}

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = va_arg(rest, mode_t);
    va_end(rest);
    return REAL(open64)(lacks("legacy") && strstr(path, "_tables_names") ? "/proc/net/absent" : path, flags, mode);
}
