/* Declarations shared by the files of the load generator.
 *
 * main.c parses the command line, loads.c decides what is sent and when, connection.c does the I/O,
 * and figures.c collects statistics. remoting.c, amqp.c, nats.c and kafka.c each implement one
 * protocol. A load knows nothing about protocols and a protocol takes no measurements, so every
 * kind of server is measured with the same loop and the same statistics.
 *
 * There is one thread and one epoll set. Setup may block, but the measured phase does not. */
#ifndef GENERATOR_H
#define GENERATOR_H

#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

enum {
    ADDRESSES_MAX = 16,
    CONNECTIONS_MAX = 4096,
    GROUPS_MAX = 256,
    QUEUES_MAX = 1024,
    TOPICS_MAX = 100000,
    BATCH_MAX = 4096,
    IN_FLIGHT_MAX = 65536,
    BODY_BYTES_MAX = 4 << 20, /* the brokers' default limit */
    FAILURE_MAX = 400,
    STAMP_BYTES = 24,
    ID_DIGITS = 10,
    SIGNATURE_BYTES = 28,
    SECRET_BYTES_MAX = 64, /* HMAC would have to hash a longer secret first. */
};

/* Ids have ten digits, so they can be overwritten in place. */
constexpr unsigned ID_FIRST = 1'000'000'000;
constexpr int64_t MS = 1'000'000;
constexpr int64_t S = 1'000 * MS;

struct connection;

/* -- options ---------------------------------------------------------------------------------- */

struct options {
    const struct dialect *dialect;
    const char *load;
    const char *addresses[ADDRESSES_MAX];
    unsigned address_count;
    /* The addresses of the nodes that a server refers to by name, as name=host:port. See
     * leader(). */
    const char *named[ADDRESSES_MAX];
    unsigned named_count;
    const char *topic;
    const char *access_key, *secret_key; /* NULL if sends are not signed */
    unsigned connections, in_flight, batch, queues, topics, groups, replicas;
    uint64_t count, warm;
    size_t body_bytes;
    double rate, seconds, timeout_s;
    bool tls;
    bool prepared; /* whether `load prepare` has already created the topics */
};

/* Print the message to stderr and exit with status 1. */
[[noreturn, gnu::format(printf, 1, 2)]] void die(const char *format, ...);

/* -- buffers ---------------------------------------------------------------------------------- */

/* A byte buffer, in which the bytes from `start` to `end` are in use. The output is bounded by the
 * requests in flight, and the input by the largest frame. */
struct buffer {
    uint8_t *bytes;
    size_t start, end, capacity;
};

/* Ensure that at least `size` bytes are free at `end`. */
uint8_t *buffer_room(struct buffer *b, size_t size);
void buffer_put(struct buffer *b, const void *bytes, size_t size);
[[gnu::format(printf, 2, 3)]] void buffer_text(struct buffer *b, const char *format, ...);
void buffer_u8(struct buffer *b, uint8_t value);
void buffer_u16(struct buffer *b, uint16_t value);
void buffer_u32(struct buffer *b, uint32_t value);
void buffer_u64(struct buffer *b, uint64_t value);
void buffer_free(struct buffer *b);

uint16_t read_u16(const uint8_t *at);
uint32_t read_u32(const uint8_t *at);
uint64_t read_u64(const uint8_t *at);
void write_u32(uint8_t *at, uint32_t value);
void write_u64(uint8_t *at, uint64_t value);
void write_digits(uint8_t *at, unsigned digits, uint64_t value);
uint32_t crc32c(const uint8_t *at, size_t size);
void signature_write(uint8_t *to, const char *secret, const uint8_t *content, size_t size);

/* Scan JSON for a key without parsing it. This is safe because a key with its quotes and colon
 * cannot occur inside a string, where the quotes would be escaped. Pass `key` as "\"code\":". */
bool json_integer(const uint8_t *text, size_t size, const char *key, int64_t *value);
/* Copy a string value without unescaping it, truncated to `most`. A missing key gives "". */
void json_text(const uint8_t *text, size_t size, const char *key, char *into, size_t most);

/* -- requests in flight ----------------------------------------------------------------------- */

/* The requests in flight on a connection. Ids are consecutive from 1, like AMQP's delivery tags.
 * Each has a slot in a ring that stores its start time. */
struct window {
    uint64_t next, oldest; /* No id below `oldest` is outstanding. */
    uint64_t mask;
    unsigned outstanding;
    int64_t *began_ns; /* 0 if the request is not outstanding */
};

void window_init(struct window *w, unsigned in_flight);
bool window_has_room(const struct window *w, unsigned in_flight);
uint64_t window_open(struct window *w, int64_t began_ns);
/* Complete a request. Return false if `id` is not outstanding, for example if it was abandoned. */
bool window_complete(struct window *w, uint64_t id, int64_t *began_ns);
/* Abandon the requests that started before `before_ns`, and return their number. */
unsigned window_forget(struct window *w, int64_t before_ns);

/* -- connections and the event loop ------------------------------------------------------------ */

/* The callbacks through which a protocol reports to a load. Strings need not be null-terminated. */
struct listener {
    void (*accepted)(struct connection *c, uint64_t id);
    void (*refused)(struct connection *c, uint64_t id, const char *why);
    void (*arrived)(struct connection *c, const uint8_t *body, size_t size);
    /* Called when a fetch has completed, with its latency. */
    void (*fetched)(struct connection *c, int64_t took_ns);
};

struct connection {
    int fd;
    unsigned number;
    const char *address;
    const struct dialect *dialect;
    const struct listener *listener;
    void *own; /* the protocol's private state */
    struct buffer in, out;
    struct ssl_st *tls;     /* NULL for a plain connection */
    size_t encrypted_bytes; /* how much of the start of `out` has been encrypted */
    struct window window;
    bool lost, waits_to_send;
    char failure[FAILURE_MAX]; /* why the connection was lost or setup failed */
};

/* The loop's cached time, which is updated after each wait and each receive. */
extern int64_t woken_ns;

int64_t clock_ns();
/* Return the deadline for an operation that starts now. */
int64_t deadline_ns(const struct options *o);

/* Connect and perform the handshake. On failure, return NULL with the reason in `failure`. This
 * function blocks. */
struct connection *connection_open(const struct options *o, unsigned number, const char *address,
                                   double timeout_s, char *failure);
void connection_close(struct connection *c);
/* Send pending output and block until new input has arrived. This is only for setup. */
bool connection_wait(struct connection *c, int64_t until_ns);
/* Block until all output has been sent. This is only for setup. */
bool connection_flush(struct connection *c, int64_t until_ns);
/* Record the reason for a failure. This always returns false, so a caller can return its result. */
[[gnu::format(printf, 2, 3)]] bool connection_fail(struct connection *c, const char *format, ...);

/* Start the handshake, which continues as the connection sends and receives. */
void tls_start(struct connection *c);
bool tls_is_established(const struct connection *c);
/* Replace the plain text at the end of `out` with its ciphertext. */
void tls_encrypt(struct connection *c);
/* Append the plain text to `in`. Return false if the TLS connection has failed or ended. */
bool tls_decrypt(struct connection *c, const uint8_t *received, size_t size);
void tls_free(struct connection *c);

void loop_add(struct connection *c);
void loop_remove(struct connection *c);
/* Run one iteration: send once on each connection that has output, wait no longer than `until_ns`,
 * and receive once on each readable connection. */
void loop_iterate(int64_t until_ns);

/* -- protocols -------------------------------------------------------------------------------- */

/* The first bytes of a body whose end-to-end latency is measured. Messages that an earlier run left
 * in the same queue have a different `run`. */
struct stamp {
    uint64_t run, sequence;
    int64_t due_ns;
};

bool stamp_read(struct stamp *stamp, const uint8_t *body, size_t size);
void stamp_write(const struct stamp *stamp, uint8_t *body);

struct dialect {
    const char *name;
    /* Whether only the leader accepts messages, so that a rejection sends the client to another
     * address. If any node accepts and forwards them, the client stays connected. */
    bool leader_only;
    /* Perform the handshake. This function and the next three block, return false with `failure`
     * set on failure, and may be retried. */
    bool (*handshake)(struct connection *c, const struct options *o, int64_t until_ns);
    /* Create the topics, queues or streams that the load needs, unless they exist. There may be
     * thousands, so each one gets the full timeout. */
    bool (*declare)(struct connection *c, const struct options *o);
    /* Prepare this connection for publishing. */
    bool (*attach_publisher)(struct connection *c, const struct options *o, int64_t until_ns);
    /* Prepare this connection for consuming. If group < 0, it reads all stored messages. Otherwise
     * it reads new messages as one of several groups that each receive every message. */
    bool (*attach_consumer)(struct connection *c, const struct options *o, int group,
                            int64_t until_ns);
    /* Build the templates for published messages. This is called before any connection is
     * opened. */
    void (*compose)(const struct options *o);
    /* Append one request to the output, or keep it for before_send. `stamp` may be NULL. */
    void (*publish)(struct connection *c, uint64_t id, const struct stamp *stamp);
    /* Append the requests that publish has kept. This is called once per iteration, and may be
     * NULL. */
    void (*before_send)(struct connection *c);
    /* Send the first fetch requests. Later ones follow automatically. */
    void (*consume)(struct connection *c);
    /* Process all complete frames in the input, and notify the listener. */
    void (*receive)(struct connection *c);
    /* Acknowledge the remaining messages and clean up. This function blocks. */
    bool (*finish_consumer)(struct connection *c, int64_t until_ns);
    /* Return the address of the topic's leader if that is known to be another node, and otherwise
     * NULL. This function blocks. The pointer may be NULL. */
    const char *(*leader)(struct connection *c, const struct options *o, int64_t until_ns);
    void (*forget)(struct connection *c); /* Free `own`. */
};

extern const struct dialect remoting, amqp, nats, kafka;

/* Write a topic's name: "T" if there is one topic, and otherwise "T-17" (in NATS, "T.17"). */
void topic_name(char *into, size_t size, const struct options *o, unsigned number);
enum { NAME_MAX_BYTES = 256 };

/* -- statistics -------------------------------------------------------------------------------- */

enum { BUCKETS = 64 << 8 };

/* A latency histogram with buckets 0.4 % wide, so that memory use does not grow during a run. */
struct histogram {
    uint64_t buckets[BUCKETS];
    uint64_t count;
    int64_t max_ns;
};

void histogram_add(struct histogram *h, int64_t latency_ns);
int64_t histogram_at(const struct histogram *h, double share);

struct figures {
    struct histogram latencies;
    int64_t began_ns, ended_ns;
    double cpu_began_s, cpu_ended_s;
    uint64_t count, refused, bytes;
};

void figures_begin(struct figures *f, int64_t now_ns); /* Reset the statistics. */
void figures_end(struct figures *f, int64_t now_ns);
/* Print the result line to stdout. `more` has extra JSON fields, such as ",\"gap_ms\":3", or is
 * empty. */
void figures_print(const struct figures *f, const struct options *o, const char *more);

/* -- loads ------------------------------------------------------------------------------------ */

void load_send(const struct options *o);
void load_drain(const struct options *o);
void load_e2e(const struct options *o);
void load_gap(const struct options *o);
void load_prepare(const struct options *o);

#endif
