/* A minimal replicated log, which shows what the machine can do. The leader forwards its input to
 * two followers, and all three append it to a file. The leader responds once it and one follower
 * have done so. There are no checksums, records, indexes, elections or reads, and only one client
 * is served at a time.
 *
 *     relay sync|async PORT [FOLLOWER_PORT FOLLOWER_PORT] */

#include <arpa/inet.h>
#include <err.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { FOLLOWERS = 2, BUFFER_BYTES = 4 << 20, WAITING_MAX = 1 << 14, ANSWER_BYTES_MAX = 80 };

static char buffer[BUFFER_BYTES + 1];
static bool syncs;
static int log_file;
static uint64_t logged_bytes;

/* A ring of the requests that are waiting for a response. */
static struct {
    uint64_t log_end;
    long opaque;
} waiting[WAITING_MAX];
static size_t first_waiting, next_waiting;

static void write_all(int fd, const void *bytes, size_t size) {
    if (size && write(fd, bytes, size) != (ssize_t)size)
        err(1, "write");
}

static int open_socket(const char *port, bool listens) {
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_port = htons(atoi(port))};
    at.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    int fd = socket(AF_INET, SOCK_STREAM, 0), on = 1;
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    if (listens ? bind(fd, &at, sizeof at) || listen(fd, 1) : connect(fd, &at, sizeof at))
        err(1, "port %s", port);
    return fd;
}

static void append(size_t size) {
    write_all(log_file, buffer, size);
    if (syncs && size && fdatasync(log_file))
        err(1, "fdatasync");
    logged_bytes += size;
}

static void follow(int leader) {
    for (ssize_t size; (size = read(leader, buffer, BUFFER_BYTES)) > 0;) {
        append(size);
        write_all(leader, &logged_bytes, sizeof logged_bytes);
    }
}

/* Queue the complete frames in the buffer, and return their total size. */
static size_t take_frames(size_t held) {
    size_t at = 0;
    while (held - at >= 4) {
        uint32_t length;
        memcpy(&length, buffer + at, 4);
        size_t size = 4 + (size_t)ntohl(length);
        if (size > held - at)
            break;
        const char *opaque = memmem(buffer + at, size, "\"opaque\":", 9);
        if (!opaque || next_waiting - first_waiting == WAITING_MAX)
            errx(1, "a request has no id, or too many requests are waiting");
        at += size;
        waiting[next_waiting % WAITING_MAX].log_end = logged_bytes + at;
        waiting[next_waiting++ % WAITING_MAX].opaque = atol(opaque + 9);
    }
    return at;
}

static void answer_acknowledged(int follower, int client) {
    static char answers[WAITING_MAX * ANSWER_BYTES_MAX];
    uint64_t acknowledged;
    if (recv(follower, &acknowledged, sizeof acknowledged, MSG_WAITALL) != sizeof acknowledged)
        errx(1, "a follower has disconnected");
    char *to = answers;
    while (first_waiting < next_waiting &&
           waiting[first_waiting % WAITING_MAX].log_end <= acknowledged) {
        int size = sprintf(to + 8, "{\"code\":0,\"flag\":1,\"opaque\":%ld}",
                           waiting[first_waiting++ % WAITING_MAX].opaque);
        memcpy(to, (uint32_t[]){htonl(size + 4), htonl(size)}, 8);
        to += 8 + size;
    }
    write_all(client, answers, to - answers);
}

static void lead(int client, const int *followers) {
    struct pollfd ready[] = {
        {followers[0], POLLIN, 0}, {followers[1], POLLIN, 0}, {client, POLLIN, 0}};
    for (size_t held = 0; poll(ready, FOLLOWERS + 1, -1) > 0;) {
        for (int i = 0; i < FOLLOWERS; i++)
            if (ready[i].revents)
                answer_acknowledged(followers[i], client);
        if (!ready[FOLLOWERS].revents)
            continue;
        ssize_t size = read(client, buffer + held, BUFFER_BYTES - held);
        if (size <= 0)
            break;
        held += size;
        size_t taken = take_frames(held);
        for (int i = 0; i < FOLLOWERS; i++)
            write_all(followers[i], buffer, taken);
        append(taken);
        held -= taken;
        memmove(buffer, buffer + taken, held);
    }
    first_waiting = next_waiting;
    close(client);
}

int main(int count, char **words) {
    if (count != 3 && count != 3 + FOLLOWERS)
        errx(2, "usage: relay sync|async PORT [FOLLOWER_PORT FOLLOWER_PORT]");
    syncs = strcmp(words[1], "sync") == 0;
    int listener = open_socket(words[2], true);
    /* The existence of this file signals that the relay is listening. */
    if ((log_file = open("log", O_WRONLY | O_CREAT | O_EXCL, 0600)) < 0)
        err(1, "log");
    if (count == 3) {
        follow(accept(listener, NULL, NULL));
        return 0;
    }
    int followers[] = {open_socket(words[3], false), open_socket(words[4], false)};
    for (;;)
        lead(accept(listener, NULL, NULL), followers);
}
