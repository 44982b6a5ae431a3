/* Kafka's protocol: produces record batches with acks=all to single-partition topics, and fetches
 * them.
 *
 * A broker handles a connection's requests one at a time, so one request per message would only
 * measure round trips. As in Kafka's producers, messages wait until the loop sends. All ready
 * messages then go into one request, with one record batch per topic. This matches Java's producer
 * with linger.ms=0, a batch.size as large as a request, and neither compression nor idempotence. A
 * consumer reads its partition without joining a group, and commits nothing.
 *
 * The request versions are ones that Kafka 4 accepts and that have no tagged fields. Their layouts
 * are in the common/message directory of the kafka-clients jar. */

#include "generator.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

/* A request's key and version, as they appear in its header. */
enum api {
    PRODUCE = 0 << 16 | 3,
    FETCH = 1 << 16 | 4,
    LIST_OFFSETS = 2 << 16 | 1,
    METADATA = 3 << 16 | 1,
    CREATE_TOPICS = 19 << 16 | 2,
};

enum {
    UNKNOWN_TOPIC_OR_PARTITION = 3,
    NOT_LEADER_OR_FOLLOWER = 6,
    TOPIC_ALREADY_EXISTS = 36,
    ABSENT = -1, /* a null string, or no producer id or replica */
    ACKS_ALL = -1,
    LATEST = -1,
    EARLIEST = -2,
    /* The defaults of Java's clients. */
    REQUESTS_MAX = 5,            /* max.in.flight.requests.per.connection */
    REQUEST_BYTES_MAX = 1 << 20, /* max.request.size */
    REQUEST_TIMEOUT_MS = 30000,  /* request.timeout.ms */
    FETCH_BYTES = 1 << 20,       /* max.partition.fetch.bytes */
    FETCH_WAIT_MS = 500,         /* fetch.max.wait.ms */
    FRAME_BYTES_MAX = 50 << 20,  /* fetch.max.bytes */
    /* Offsets within a record batch. */
    BATCH_LENGTH_AT = 8,
    BATCH_CRC_AT = 17,
    BATCH_MAGIC = 2,
    RECORD_EXTRA_MAX = 16, /* a record's overhead, excluding its value */
    TOPIC_EXTRA_MAX = 256, /* a request's overhead per topic, excluding its records */
    DECLARE_TOPICS = 1000, /* topics per request; a controller allows 10,000 records each */
    RETRY_NS = 20 * MS,
};

/* A range of sends with consecutive ids. Each send is one record, or `--batch` records. */
struct sends {
    uint64_t first, count;
};

struct session {
    const struct options *o;
    uint32_t asked, answered; /* correlation ids; responses arrive in request order */
    struct sends ready, in_flight[REQUESTS_MAX];
    struct buffer stamps; /* STAMP_BYTES for each send that is ready, or empty */
    bool consumes;
    int64_t offset, fetch_began_ns;
};

static struct {
    struct buffer body;
    uint64_t sends_max; /* per request */
} publisher;

/* -- writing ---------------------------------------------------------------------------------- */

static void put_string(struct buffer *b, const char *text) {
    buffer_u16(b, (uint16_t)strlen(text));
    buffer_put(b, text, strlen(text));
}

/* Write a topic's name and the start of its partition list, which contains partition 0. */
static void put_partition(struct buffer *b, const struct options *o, unsigned number) {
    char topic[NAME_MAX_BYTES];
    topic_name(topic, sizeof topic, o, number);
    put_string(b, topic);
    buffer_u32(b, 1);
    buffer_u32(b, 0);
}

/* Write a zigzag-encoded varint, and return its size. */
static size_t write_varint(uint8_t *at, uint64_t value) {
    size_t size = 0;
    for (value <<= 1; value >= 0x80; value >>= 7)
        at[size++] = (uint8_t)(value | 0x80);
    at[size++] = (uint8_t)value;
    return size;
}

/* Reserve a length field. Its position is relative to `start`, because a buffer's bytes can
 * move. */
static size_t length_begin(struct buffer *b) {
    buffer_u32(b, 0);
    return b->end - b->start;
}

static void length_end(struct buffer *b, size_t place) {
    write_u32(b->bytes + b->start + place - 4, (uint32_t)(b->end - b->start - place));
}

/* Start a request, and return the position to pass to length_end(). */
static size_t request_begin(struct connection *c, enum api api) {
    struct session *session = c->own;
    size_t place = length_begin(&c->out);
    buffer_u32(&c->out, api);
    buffer_u32(&c->out, session->asked++);
    put_string(&c->out, "bench");
    return place;
}

static size_t produce_begin(struct connection *c, unsigned topics) {
    size_t place = request_begin(c, PRODUCE);
    buffer_u16(&c->out, (uint16_t)ABSENT); /* transactional id */
    buffer_u16(&c->out, (uint16_t)ACKS_ALL);
    buffer_u32(&c->out, REQUEST_TIMEOUT_MS);
    buffer_u32(&c->out, topics);
    return place;
}

/* Start a record batch, and return the position to pass to batch_end(). */
static size_t batch_begin(struct buffer *b, uint32_t records) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    uint64_t now_ms = (uint64_t)(now.tv_sec * 1000 + now.tv_nsec / MS);
    size_t place = length_begin(b);
    buffer_u64(b, 0);                /* base offset */
    buffer_u32(b, 0);                /* length */
    buffer_u32(b, (uint32_t)ABSENT); /* leader epoch */
    buffer_u8(b, BATCH_MAGIC);
    buffer_u32(b, 0);                /* CRC */
    buffer_u16(b, 0);                /* attributes */
    buffer_u32(b, records - 1);      /* last offset delta */
    buffer_u64(b, now_ms);           /* first timestamp */
    buffer_u64(b, now_ms);           /* largest timestamp */
    buffer_u64(b, (uint64_t)ABSENT); /* producer id */
    buffer_u16(b, (uint16_t)ABSENT); /* producer epoch */
    buffer_u32(b, (uint32_t)ABSENT); /* base sequence */
    buffer_u32(b, records);
    return place;
}

static void batch_end(struct buffer *b, size_t place) {
    length_end(b, place);
    length_end(b, place + BATCH_LENGTH_AT + 4);
    uint8_t *covered = b->bytes + b->start + place + BATCH_CRC_AT + 4;
    write_u32(covered - 4, crc32c(covered, (size_t)(b->bytes + b->end - covered)));
}

static void put_record(struct buffer *b, uint32_t offset_delta, const void *value, size_t size) {
    uint8_t head[RECORD_EXTRA_MAX] = {0, 0}; /* attributes, timestamp delta */
    size_t head_size = 2 + write_varint(head + 2, offset_delta);
    head[head_size++] = 1; /* a length of -1: no key */
    head_size += write_varint(head + head_size, size);
    uint8_t *at = buffer_room(b, size + RECORD_EXTRA_MAX);
    at += write_varint(at, head_size + size + 1);
    at = mempcpy(mempcpy(at, head, head_size), value, size);
    *at++ = 0; /* no headers */
    b->end = (size_t)(at - b->bytes);
}

/* -- reading ---------------------------------------------------------------------------------- */

/* Part of a response. Its pointers are valid until the next receive. */
struct reader {
    const char *address;
    const uint8_t *at;
    size_t left;
};

static struct reader take(struct reader *r, size_t size) {
    if (size > r->left)
        die("%s: a field of %zu bytes with %zu left in the response", r->address, size, r->left);
    struct reader part = {r->address, r->at, size};
    r->at += size;
    r->left -= size;
    return part;
}

static int16_t take_i16(struct reader *r) { return (int16_t)read_u16(take(r, 2).at); }
static int32_t take_i32(struct reader *r) { return (int32_t)read_u32(take(r, 4).at); }
static int64_t take_i64(struct reader *r) { return (int64_t)read_u64(take(r, 8).at); }

/* A null value, which has a negative size, is treated as empty. */
static struct reader take_nullable(struct reader *r, int64_t size) {
    return take(r, size < 0 ? 0 : (size_t)size);
}

static int64_t take_varint(struct reader *r) {
    uint64_t value = 0;
    for (unsigned shift = 0; shift < 64; shift += 7) {
        uint8_t byte = *take(r, 1).at;
        value |= (uint64_t)(byte & 0x7F) << shift;
        if (byte < 0x80)
            return (int64_t)(value >> 1) ^ -(int64_t)(value & 1);
    }
    die("%s: a varint of more than 64 bits", r->address);
}

static void take_string(struct reader *r, char into[NAME_MAX_BYTES]) {
    struct reader text = take_nullable(r, take_i16(r));
    size_t size = text.left < NAME_MAX_BYTES ? text.left : NAME_MAX_BYTES - 1;
    *(char *)mempcpy(into, text.at, size) = 0;
}

/* Read the response to put_partition() up to its error code, and return that code. */
static int take_partition(struct reader *r, char topic[NAME_MAX_BYTES]) {
    take_string(r, topic);
    take(r, 8); /* one partition, number 0 */
    return take_i16(r);
}

static int take_produced(struct reader *r, char topic[NAME_MAX_BYTES]) {
    int error = take_partition(r, topic);
    take(r, 16); /* base offset, append time */
    return error;
}

static void explain(char why[FAILURE_MAX], const char *topic, int error) {
    const char *meaning = error == UNKNOWN_TOPIC_OR_PARTITION ? " (unknown topic)"
                          : error == NOT_LEADER_OR_FOLLOWER   ? " (not the leader)"
                                                              : "";
    snprintf(why, FAILURE_MAX, "topic %s: error code %d%s", topic, error, meaning);
}

static bool next_answer(struct connection *c, struct reader *answer) {
    struct session *session = c->own;
    size_t have = c->in.end - c->in.start;
    if (have < 4)
        return false;
    size_t length = read_u32(c->in.bytes + c->in.start);
    if (length > FRAME_BYTES_MAX)
        die("%s: a response of %zu bytes exceeds %d", c->address, length, FRAME_BYTES_MAX);
    if (have < length + 4)
        return false;
    *answer = (struct reader){c->address, c->in.bytes + c->in.start + 4, length};
    c->in.start += length + 4;
    uint32_t id = (uint32_t)take_i32(answer);
    if (id != session->answered || id == session->asked)
        die("%s: got a response to request %u, which is not the oldest in flight", c->address, id);
    session->answered++;
    return true;
}

/* -- producing -------------------------------------------------------------------------------- */

static void kafka_compose(const struct options *o) {
    size_t send_bytes = o->batch * (o->body_bytes + RECORD_EXTRA_MAX);
    send_bytes += o->topics > 1 ? TOPIC_EXTRA_MAX : 0;
    publisher.sends_max = (REQUEST_BYTES_MAX - TOPIC_EXTRA_MAX) / send_bytes;
    if (publisher.sends_max == 0)
        die("%zu bytes in one request: Kafka accepts at most %d", send_bytes + TOPIC_EXTRA_MAX,
            REQUEST_BYTES_MAX);
    memset(buffer_room(&publisher.body, o->body_bytes), 'x', o->body_bytes);
}

static void kafka_publish(struct connection *c, uint64_t id, const struct stamp *stamp) {
    struct session *session = c->own;
    if (session->ready.count++ == 0)
        session->ready.first = id;
    if (stamp) {
        stamp_write(stamp, buffer_room(&session->stamps, STAMP_BYTES));
        session->stamps.end += STAMP_BYTES;
    }
}

/* Write one produce request. A send's topic number is its id modulo the number of topics. */
static void produce(struct connection *c, struct sends sends) {
    struct session *session = c->own;
    const struct options *o = session->o;
    struct buffer *stamps = &session->stamps;
    unsigned topics = sends.count < o->topics ? (unsigned)sends.count : o->topics;
    session->in_flight[session->asked % REQUESTS_MAX] = sends;
    size_t request = produce_begin(c, topics);
    for (unsigned place = 0; place < topics; place++) {
        uint32_t records = (uint32_t)((sends.count - place - 1) / o->topics + 1) * o->batch;
        put_partition(&c->out, o, (unsigned)((sends.first + place) % o->topics));
        size_t batch = batch_begin(&c->out, records);
        for (uint32_t record = 0; record < records; record++) {
            if (stamps->start < stamps->end) {
                memcpy(publisher.body.bytes, stamps->bytes + stamps->start, STAMP_BYTES);
                stamps->start += STAMP_BYTES;
            }
            put_record(&c->out, record, publisher.body.bytes, o->body_bytes);
        }
        batch_end(&c->out, batch);
    }
    length_end(&c->out, request);
}

static void kafka_before_send(struct connection *c) {
    struct session *session = c->own;
    while (session->ready.count > 0 && session->asked - session->answered < REQUESTS_MAX) {
        struct sends sends = session->ready;
        if (sends.count > publisher.sends_max)
            sends.count = publisher.sends_max;
        produce(c, sends);
        session->ready.first += sends.count;
        session->ready.count -= sends.count;
    }
}

/* A response may list the topics of a request in any order. */
static void produced(struct connection *c, struct reader *answer) {
    struct session *session = c->own;
    struct sends sends = session->in_flight[(session->answered - 1) % REQUESTS_MAX];
    unsigned topics = session->o->topics;
    char topic[NAME_MAX_BYTES], why[FAILURE_MAX];
    for (int32_t left = take_i32(answer); left > 0; left--) {
        int error = take_produced(answer, topic);
        if (error)
            explain(why, topic, error);
        const char *dash = strrchr(topic, '-');
        uint64_t number = topics > 1 && dash ? strtoull(dash + 1, NULL, 10) : 0;
        uint64_t id = sends.first + (number + topics - sends.first % topics) % topics;
        for (; id < sends.first + sends.count; id += topics) {
            if (error)
                c->listener->refused(c, id, why);
            else
                c->listener->accepted(c, id);
        }
    }
}

/* -- consuming -------------------------------------------------------------------------------- */

static void kafka_consume(struct connection *c) {
    struct session *session = c->own;
    size_t request = request_begin(c, FETCH);
    buffer_u32(&c->out, (uint32_t)ABSENT); /* replica id */
    buffer_u32(&c->out, FETCH_WAIT_MS);
    buffer_u32(&c->out, 1); /* minimum bytes */
    buffer_u32(&c->out, FRAME_BYTES_MAX);
    buffer_u8(&c->out, 0);  /* isolation level */
    buffer_u32(&c->out, 1); /* topics */
    put_partition(&c->out, session->o, 0);
    buffer_u64(&c->out, (uint64_t)session->offset);
    buffer_u32(&c->out, FETCH_BYTES);
    length_end(&c->out, request);
    session->fetch_began_ns = woken_ns;
}

static void each_record(struct connection *c, struct reader batch, int64_t base_offset) {
    struct session *session = c->own;
    take(&batch, 4); /* leader epoch */
    uint8_t magic = *take(&batch, 1).at;
    take(&batch, 4); /* CRC */
    if (magic != BATCH_MAGIC || take_i16(&batch) & 7)
        die("%s: a record batch that is compressed or not of format 2", c->address);
    take(&batch, 34); /* from the last offset delta to the base sequence */
    for (int32_t left = take_i32(&batch); left > 0; left--) {
        struct reader record = take_nullable(&batch, take_varint(&batch));
        take(&record, 1);     /* attributes */
        take_varint(&record); /* timestamp delta */
        int64_t offset = base_offset + take_varint(&record);
        take_nullable(&record, take_varint(&record)); /* key */
        struct reader value = take_nullable(&record, take_varint(&record));
        if (offset < session->offset) /* A batch is always returned from its start. */
            continue;
        session->offset = offset + 1;
        c->listener->arrived(c, value.at, value.left);
    }
}

static void fetched(struct connection *c, struct reader *answer) {
    struct session *session = c->own;
    char topic[NAME_MAX_BYTES], why[FAILURE_MAX];
    take(answer, 8); /* throttle time, one topic */
    int error = take_partition(answer, topic);
    if (error) {
        explain(why, topic, error);
        c->listener->refused(c, 0, why);
    }
    take(answer, 16);                                      /* high watermark, last stable offset */
    take_nullable(answer, (int64_t)take_i32(answer) * 16); /* aborted transactions */
    struct reader batches = take_nullable(answer, take_i32(answer));
    if (batches.left > 0)
        c->listener->fetched(c, woken_ns - session->fetch_began_ns);
    while (batches.left >= BATCH_LENGTH_AT + 4) {
        int64_t base_offset = take_i64(&batches);
        size_t size = (uint32_t)take_i32(&batches);
        if (size > batches.left) /* The broker truncates the last batch at FETCH_BYTES. */
            break;
        each_record(c, take(&batches, size), base_offset);
    }
    kafka_consume(c);
}

static void kafka_receive(struct connection *c) {
    struct session *session = c->own;
    for (struct reader answer; next_answer(c, &answer);) {
        if (session->consumes)
            fetched(c, &answer);
        else
            produced(c, &answer);
    }
}

/* -- setup ------------------------------------------------------------------------------------ */

/* Finish a request and wait for its response. */
static bool call(struct connection *c, size_t request, struct reader *answer, int64_t until_ns) {
    length_end(&c->out, request);
    while (!next_answer(c, answer))
        if (!connection_wait(c, until_ns))
            return false;
    return true;
}

/* A client that knows its versions needs no handshake. */
static bool kafka_handshake(struct connection *c, const struct options *o, int64_t) {
    struct session *session = c->own = calloc(1, sizeof *session);
    if (!session)
        die("out of memory");
    session->o = o;
    return true;
}

/* Choose the broker ids for a topic. This connection's broker is first, which makes it the
 * leader. */
static bool find_replicas(struct connection *c, const struct options *o, int32_t *replicas) {
    char host[NAME_MAX_BYTES], rack[NAME_MAX_BYTES], address[NAME_MAX_BYTES + 16];
    struct reader answer;
    size_t request = request_begin(c, METADATA);
    buffer_u32(&c->out, 0); /* topics */
    if (!call(c, request, &answer, deadline_ns(o)))
        return false;
    unsigned count = 1;
    replicas[0] = ABSENT;
    for (int32_t left = take_i32(&answer); left > 0; left--) {
        int32_t id = take_i32(&answer);
        take_string(&answer, host);
        snprintf(address, sizeof address, "%s:%d", host, take_i32(&answer));
        take_string(&answer, rack);
        if (strcmp(address, c->address) == 0)
            replicas[0] = id;
        else if (count < o->replicas)
            replicas[count++] = id;
    }
    if (replicas[0] == ABSENT)
        return connection_fail(c, "no broker advertises this address");
    if (count < o->replicas)
        return connection_fail(c, "--replicas %u: there are %u brokers", o->replicas, count);
    return true;
}

static bool create_topics(struct connection *c, const struct options *o, unsigned first,
                          unsigned count) {
    char topic[NAME_MAX_BYTES], message[NAME_MAX_BYTES];
    int32_t replicas[ADDRESSES_MAX];
    struct reader answer;
    if (!find_replicas(c, o, replicas))
        return false;
    size_t request = request_begin(c, CREATE_TOPICS);
    buffer_u32(&c->out, count);
    for (unsigned number = first; number < first + count; number++) {
        topic_name(topic, sizeof topic, o, number);
        put_string(&c->out, topic);
        buffer_u32(&c->out, (uint32_t)ABSENT); /* partitions, taken from the assignment */
        buffer_u16(&c->out, (uint16_t)ABSENT); /* replicas, taken from the assignment */
        buffer_u32(&c->out, 1);                /* one assignment */
        buffer_u32(&c->out, 0);                /* partition 0 */
        buffer_u32(&c->out, o->replicas);
        for (unsigned place = 0; place < o->replicas; place++)
            buffer_u32(&c->out, (uint32_t)replicas[place]);
        buffer_u32(&c->out, 0); /* settings */
    }
    buffer_u32(&c->out, REQUEST_TIMEOUT_MS);
    buffer_u8(&c->out, false); /* validate only */
    if (!call(c, request, &answer, deadline_ns(o)))
        return false;
    take(&answer, 4); /* throttle time */
    for (int32_t left = take_i32(&answer); left > 0; left--) {
        take_string(&answer, topic);
        int error = take_i16(&answer);
        take_string(&answer, message);
        if (error && error != TOPIC_ALREADY_EXISTS)
            return connection_fail(c, "topic %s: error code %d: %s", topic, error, message);
    }
    return true;
}

/* Brokers open a topic's log only after they have responded to its creation. Once a message is
 * accepted, the leader has opened the log and the followers are fetching. */
static bool send_first_messages(struct connection *c, const struct options *o, unsigned first,
                                unsigned count) {
    char topic[NAME_MAX_BYTES];
    struct reader answer;
    for (int64_t give_up_ns = deadline_ns(o); clock_ns() < give_up_ns;) {
        size_t request = produce_begin(c, count);
        for (unsigned number = first; number < first + count; number++) {
            put_partition(&c->out, o, number);
            size_t batch = batch_begin(&c->out, 1);
            put_record(&c->out, 0, "first", strlen("first"));
            batch_end(&c->out, batch);
        }
        if (!call(c, request, &answer, deadline_ns(o)))
            return false;
        int error = 0;
        for (int32_t left = take_i32(&answer); left > 0 && !error; left--)
            error = take_produced(&answer, topic);
        if (!error)
            return true;
        explain(c->failure, topic, error);
        nanosleep(&(struct timespec){.tv_nsec = RETRY_NS}, NULL);
    }
    return false;
}

static bool kafka_declare(struct connection *c, const struct options *o) {
    for (unsigned first = 0; first < o->topics; first += DECLARE_TOPICS) {
        unsigned count = o->topics - first < DECLARE_TOPICS ? o->topics - first : DECLARE_TOPICS;
        if (!create_topics(c, o, first, count) || !send_first_messages(c, o, first, count))
            return false;
    }
    return true;
}

static bool kafka_attach_publisher(struct connection *, const struct options *, int64_t) {
    return true;
}

static bool kafka_attach_consumer(struct connection *c, const struct options *o, int group,
                                  int64_t until_ns) {
    struct session *session = c->own;
    char topic[NAME_MAX_BYTES];
    struct reader answer;
    size_t request = request_begin(c, LIST_OFFSETS);
    buffer_u32(&c->out, (uint32_t)ABSENT); /* replica id */
    buffer_u32(&c->out, 1);                /* topics */
    put_partition(&c->out, o, 0);
    buffer_u64(&c->out, (uint64_t)(group < 0 ? EARLIEST : LATEST));
    if (!call(c, request, &answer, until_ns))
        return false;
    take(&answer, 4); /* one topic */
    int error = take_partition(&answer, topic);
    if (error) {
        explain(c->failure, topic, error);
        return false;
    }
    take(&answer, 8); /* timestamp */
    session->offset = take_i64(&answer);
    session->consumes = true;
    return true;
}

static bool kafka_finish_consumer(struct connection *, int64_t) {
    return true;
}

static void kafka_forget(struct connection *c) {
    struct session *session = c->own;
    buffer_free(&session->stamps);
    free(session);
}

const struct dialect kafka = {
    .name = "kafka",
    .leader_only = true,
    .handshake = kafka_handshake,
    .declare = kafka_declare,
    .attach_publisher = kafka_attach_publisher,
    .attach_consumer = kafka_attach_consumer,
    .compose = kafka_compose,
    .publish = kafka_publish,
    .before_send = kafka_before_send,
    .consume = kafka_consume,
    .receive = kafka_receive,
    .finish_consumer = kafka_finish_consumer,
    .forget = kafka_forget,
};
