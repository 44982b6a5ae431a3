/* RocketMQ's remoting protocol with JSON headers, which both our brokers and Apache's accept.
 *
 * A frame is built once. For each message, only the request id, the unique key and the signature
 * are written into a copy. Only the code, the id and the next offset are read from a response. */

#include "generator.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum {
    SEND_MESSAGE_V2 = 310,
    SEND_BATCH_MESSAGE = 320,
    PULL_MESSAGE = 11,
    GET_MAX_OFFSET = 30,
    SUCCESS = 0,
    PULL_NOT_FOUND = 19,
    PULL_RETRY_IMMEDIATELY = 20,
    PULL_OFFSET_MOVED = 21,
    COMMITS_OFFSET = 1,
    MAY_SUSPEND = 2,
    CARRIES_SUBSCRIPTION = 4,
    FRAME_BYTES_MAX = 16 << 20, /* Apache's limit on both sides */
    /* The same as for NATS. Brokers return less: ours up to 256 KiB, and Apache's 32 messages. */
    PULL_MESSAGES = 500,
    SUSPEND_MS = 15000,         /* as in Java's push consumer */
    VERSION = 479,              /* 5.3.3 */
    CALL_ID = 7,                /* the id of setup requests, below all other ids */
    KEY_BYTES = 32,
    SIGNED_AHEAD_MAX = 1000000, /* requests, whose signatures take 28 MB */
    RETRY_NS = 20 * MS,
};

constexpr int64_t DECLARE_MAX_NS = 5 * S; /* for a broker that has just become leader */

/* Identify as our own client, because our broker limits other languages to 32 messages per pull. */
static const char HEADER_END[] = "},\"flag\":0,\"language\":\"PYTHON\",\"opaque\":%llu,"
                                 "\"serializeTypeCurrentRPC\":\"JSON\",\"version\":%d}";

struct consumer {
    bool stored;
    unsigned queues;
    char group[NAME_MAX_BYTES], topic[NAME_MAX_BYTES];
    int64_t offsets[QUEUES_MAX], began_ns[QUEUES_MAX];
};

struct answer {
    int64_t code, opaque;
    const uint8_t *header, *body;
    size_t header_size, body_size;
};

/* -- publishing -------------------------------------------------------------------------------- */

struct template
{
    struct buffer bytes; /* from the frame's length to the end of its header */
    size_t opaque_at, key_at, signature_at;
};

static struct {
    struct template *templates; /* one for each queue of each topic */
    unsigned template_count;
    uint64_t requests; /* the total so far on all connections */
    struct buffer body;
    unsigned batch;
    size_t item_bytes, item_key_at; /* the layout of a batch's body */
    const char *secret_key;         /* NULL if requests are not signed */
    struct buffer signatures;       /* the signatures of the first requests */
} publisher;

/* Write the unique key that all clients except Node's give a message. It consists of the run, the
 * index in the batch and the request. Keys never repeat, so that the broker's key index does not
 * grow long chains. */
static void key_write(uint8_t *key, unsigned item, uint64_t request) {
    write_digits(key + 14, 4, item);
    write_digits(key + 18, 14, request);
}

static void key_text(char *key) {
    snprintf(key, KEY_BYTES + 1, "%014llX%018d",
             (unsigned long long)clock_ns() & 0xFFFFFFFFFFFFFF, 0);
}

static size_t found_at(const struct buffer *b, const char *text) {
    uint8_t *at = memmem(b->bytes, b->end, text, strlen(text));
    if (!at)
        die("no '%s' in a template", text);
    return (size_t)(at - b->bytes);
}

static void frame_head(struct buffer *out, const struct buffer *header, size_t body_bytes) {
    buffer_u32(out, (uint32_t)(4 + header->end + body_bytes));
    buffer_u32(out, (uint32_t)header->end); /* A high byte of 0 means JSON. */
    buffer_put(out, header->bytes, header->end);
}

static void send_header(struct buffer *header, const struct options *o, const char *topic,
                        unsigned queue, bool batch, const char *key, unsigned long long opaque) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    buffer_text(header, "{\"code\":%d,\"extFields\":{",
                batch ? SEND_BATCH_MESSAGE : SEND_MESSAGE_V2);
    if (o->access_key)
        buffer_text(header, "\"Signature\":\"%*s\",\"AccessKey\":\"%s\",", SIGNATURE_BYTES, "",
                    o->access_key);
    buffer_text(header,
                "\"a\":\"bench\",\"b\":\"%s\",\"c\":\"TBW102\","
                "\"d\":\"%u\",\"e\":\"%u\",\"f\":\"0\",\"g\":\"%lld\",\"h\":\"0\","
                "\"i\":\"UNIQ_KEY\\u0001%s\\u0002TAGS\\u0001bench\\u0002\",\"j\":\"0\","
                "\"k\":\"false\",\"m\":\"%s\"",
                topic, o->queues, queue, (long long)now.tv_sec * 1000 + now.tv_nsec / 1000000, key,
                batch ? "true" : "false");
    buffer_text(header, HEADER_END, opaque, VERSION);
}

static size_t signature_at(const struct buffer *b) {
    return found_at(b, "\"Signature\":\"") + strlen("\"Signature\":\"");
}

/* Fill in the signature of a `send_header`. The other fields follow it, sorted by name. */
static void sign(uint8_t *signature, const char *secret_key, const void *body, size_t body_bytes) {
    static struct buffer content;
    content.end = 0;
    for (const uint8_t *at = signature + SIGNATURE_BYTES + 1; *at == ','; at++) {
        while (*at != ':')
            at++;
        for (at += strlen(":\""); *at != '"'; at++) {
            bool escaped = *at == '\\'; /* a property separator */
            at += escaped ? strlen("u0001") : 0;
            buffer_u8(&content, escaped ? *at - '0' : *at);
        }
    }
    buffer_put(&content, body, body_bytes);
    signature_write(signature, secret_key, content.bytes, content.end);
}

/* Append the frame for this request number, and return the location of its signature. */
static uint8_t *send_frame(struct buffer *out, uint64_t request, uint64_t id,
                           const struct stamp *stamp) {
    const struct template *chosen = &publisher.templates[request % publisher.template_count];
    size_t head = chosen->bytes.end, size = head + publisher.body.end;
    uint8_t *frame = buffer_room(out, size), *body = frame + head;
    memcpy(frame, chosen->bytes.bytes, head);
    memcpy(body, publisher.body.bytes, publisher.body.end);
    write_digits(frame + chosen->opaque_at, ID_DIGITS, ID_FIRST + id % ID_FIRST);
    key_write(frame + chosen->key_at, 0, request);
    if (publisher.batch > 1)
        for (unsigned item = 0; item < publisher.batch; item++)
            key_write(body + item * publisher.item_bytes + publisher.item_key_at, item, request);
    else if (stamp)
        stamp_write(stamp, body);
    out->end += size;

    uint8_t *signature = frame + chosen->signature_at;
    if (request * SIGNATURE_BYTES < publisher.signatures.end)
        memcpy(signature, publisher.signatures.bytes + request * SIGNATURE_BYTES, SIGNATURE_BYTES);
    else if (publisher.secret_key)
        sign(signature, publisher.secret_key, body, publisher.body.end);
    return signature;
}

/* A signature does not cover the request id or the connection, so it can be computed in advance. */
static void sign_ahead(const struct options *o) {
    struct buffer frame = {};
    uint64_t requests = (o->warm + o->count) / o->batch;
    publisher.secret_key = o->secret_key;
    for (uint64_t request = 0; request < requests && request < SIGNED_AHEAD_MAX; request++) {
        frame.end = 0;
        buffer_put(&publisher.signatures, send_frame(&frame, request, 0, NULL), SIGNATURE_BYTES);
    }
    buffer_free(&frame);
}

static void compose_batch_body(const struct options *o, const char *key) {
    char properties[128];
    int size = snprintf(properties, sizeof properties, "UNIQ_KEY\1%s\2TAGS\1bench\2", key);
    for (unsigned item = 0; item < o->batch; item++) {
        size_t start = publisher.body.end;
        buffer_u32(&publisher.body, (uint32_t)(22 + o->body_bytes + (size_t)size));
        buffer_u32(&publisher.body, 0); /* magic */
        buffer_u32(&publisher.body, 0); /* CRC, which the broker computes */
        buffer_u32(&publisher.body, 0); /* flag */
        buffer_u32(&publisher.body, (uint32_t)o->body_bytes);
        memset(buffer_room(&publisher.body, o->body_bytes), 'x', o->body_bytes);
        publisher.body.end += o->body_bytes;
        buffer_u16(&publisher.body, (uint16_t)size);
        publisher.item_key_at = publisher.body.end - start + strlen("UNIQ_KEY\1");
        buffer_put(&publisher.body, properties, (size_t)size);
        publisher.item_bytes = publisher.body.end - start;
    }
}

static void remoting_compose(const struct options *o) {
    char key[KEY_BYTES + 1], topic[NAME_MAX_BYTES], opaque[ID_DIGITS + 1];
    key_text(key);
    publisher.batch = o->batch;
    if (o->batch > 1) {
        compose_batch_body(o, key);
    } else {
        memset(buffer_room(&publisher.body, o->body_bytes), 'x', o->body_bytes);
        publisher.body.end = o->body_bytes;
    }
    if (publisher.body.end > BODY_BYTES_MAX)
        die("%zu bytes in one request: brokers accept at most %d", publisher.body.end,
            BODY_BYTES_MAX);
    publisher.template_count = o->topics * o->queues;
    publisher.templates = calloc(publisher.template_count, sizeof *publisher.templates);
    if (!publisher.templates)
        die("out of memory");
    snprintf(opaque, sizeof opaque, "%u", ID_FIRST);
    for (unsigned place = 0; place < publisher.template_count; place++) {
        struct template *made = &publisher.templates[place];
        struct buffer header = {};
        topic_name(topic, sizeof topic, o, place % o->topics);
        send_header(&header, o, topic, place / o->topics, o->batch > 1, key, ID_FIRST);
        frame_head(&made->bytes, &header, publisher.body.end);
        made->key_at = found_at(&made->bytes, key);
        made->opaque_at = found_at(&made->bytes, "\"opaque\":") + strlen("\"opaque\":");
        made->signature_at = o->access_key ? signature_at(&made->bytes) : 0;
        buffer_free(&header);
    }
    if (o->access_key)
        sign_ahead(o);
}

static void remoting_publish(struct connection *c, uint64_t id, const struct stamp *stamp) {
    send_frame(&c->out, publisher.requests++, id, stamp);
}

/* -- responses --------------------------------------------------------------------------------- */

/* Parse the next complete response. Its pointers are valid until the next receive. */
static bool next_answer(struct connection *c, struct answer *a) {
    size_t have = c->in.end - c->in.start;
    const uint8_t *at = c->in.bytes + c->in.start;
    if (have < 8)
        return false;
    size_t length = read_u32(at), kind = read_u32(at + 4);
    if (length > FRAME_BYTES_MAX || length < 4 || kind > length - 4)
        die("%s: not a frame with a JSON header: length %zu, header %zx", c->address, length, kind);
    if (have < length + 4)
        return false;
    *a = (struct answer){.header = at + 8, .header_size = kind, .body = at + 8 + kind};
    a->body_size = length - 4 - kind;
    c->in.start += length + 4;
    if (!json_integer(a->header, kind, "\"code\":", &a->code) ||
        !json_integer(a->header, kind, "\"opaque\":", &a->opaque))
        die("%s: neither code nor opaque in %.*s", c->address, (int)kind, (const char *)a->header);
    return true;
}

static bool is_answer(const struct answer *a) {
    int64_t flag = 0;
    return json_integer(a->header, a->header_size, "\"flag\":", &flag) && flag & 1;
}

static void explain(const struct answer *a, char *why, size_t most) {
    char remark[FAILURE_MAX / 2];
    json_text(a->header, a->header_size, "\"remark\":", remark, sizeof remark);
    snprintf(why, most, "code %lld: %s", (long long)a->code, remark);
}

static bool call(struct connection *c, const struct buffer *header, const char *body,
                 struct answer *a, int64_t until_ns) {
    frame_head(&c->out, header, strlen(body));
    buffer_put(&c->out, body, strlen(body));
    for (;;) {
        while (next_answer(c, a))
            if (a->opaque == CALL_ID && is_answer(a))
                return true;
        if (!connection_wait(c, until_ns))
            return false;
    }
}

static void each_message(struct connection *c, const struct answer *a) {
    const uint8_t *at = a->body, *end = at + a->body_size;
    while (at < end) {
        size_t left = (size_t)(end - at), size = left < 92 ? 0 : read_u32(at);
        if (size < 92 || size > left)
            die("%s: a pulled record of %zu bytes with %zu left", c->address, size, left);
        uint32_t sys_flag = read_u32(at + 36); /* Bits 4 and 5 mark 16-byte host addresses. */
        size_t body_at = 84 + (sys_flag & 16 ? 12 : 0) + (sys_flag & 32 ? 12 : 0);
        size_t body_size = body_at + 4 > size ? size : read_u32(at + body_at);
        if (body_at + 4 + body_size > size)
            die("%s: a body extends past the end of its record", c->address);
        c->listener->arrived(c, at + body_at + 4, body_size);
        at += size;
    }
}

static void pull(struct connection *c, unsigned queue) {
    struct consumer *consumer = c->own;
    int64_t offset = consumer->offsets[queue];
    struct buffer header = {};
    /* Java's consumers commit with the next pull. At offset 0, there is nothing to commit yet. */
    int flags = MAY_SUSPEND | CARRIES_SUBSCRIPTION | (offset > 0 ? COMMITS_OFFSET : 0);
    buffer_text(&header,
                "{\"code\":%d,\"extFields\":{\"consumerGroup\":\"%s\",\"topic\":\"%s\","
                "\"queueId\":\"%u\",\"queueOffset\":\"%lld\",\"maxMsgNums\":\"%d\","
                "\"sysFlag\":\"%d\",\"commitOffset\":\"%lld\",\"suspendTimeoutMillis\":\"%d\","
                "\"subscription\":\"*\",\"subVersion\":\"0\",\"expressionType\":\"TAG\"",
                PULL_MESSAGE, consumer->group, consumer->topic, queue, (long long)offset,
                PULL_MESSAGES, flags, (long long)offset, SUSPEND_MS);
    buffer_text(&header, HEADER_END, (unsigned long long)ID_FIRST + queue, VERSION);
    frame_head(&c->out, &header, 0);
    buffer_free(&header);
    consumer->began_ns[queue] = woken_ns;
}

static void pulled(struct connection *c, const struct answer *a) {
    struct consumer *consumer = c->own;
    unsigned queue = (unsigned)(a->opaque - ID_FIRST);
    char why[FAILURE_MAX];
    if (queue >= consumer->queues)
        return;
    switch (a->code) {
    case SUCCESS:
        c->listener->fetched(c, woken_ns - consumer->began_ns[queue]);
        each_message(c, a);
        break;
    case PULL_NOT_FOUND:
    case PULL_RETRY_IMMEDIATELY:
    case PULL_OFFSET_MOVED:
        break;
    default:
        explain(a, why, sizeof why);
        c->listener->refused(c, 0, why);
    }
    json_integer(a->header, a->header_size, "\"nextBeginOffset\":", &consumer->offsets[queue]);
    pull(c, queue);
}

static void remoting_receive(struct connection *c) {
    struct answer a;
    char why[FAILURE_MAX];
    while (next_answer(c, &a)) {
        if (!is_answer(&a)) /* a request from the broker, such as NOTIFY_CONSUMER_IDS_CHANGED */
            continue;
        if (c->own) {
            pulled(c, &a);
        } else if (a.code == SUCCESS) {
            c->listener->accepted(c, (uint64_t)a.opaque - ID_FIRST);
        } else {
            explain(&a, why, sizeof why);
            c->listener->refused(c, (uint64_t)a.opaque - ID_FIRST, why);
        }
    }
}

/* -- setup ------------------------------------------------------------------------------------ */

static bool remoting_handshake(struct connection *, const struct options *, int64_t) {
    /* There is no handshake. */
    return true;
}

/* Send one message to each topic. The first send creates the topic from the default topic. */
static bool remoting_declare(struct connection *c, const struct options *o) {
    char topic[NAME_MAX_BYTES], key[KEY_BYTES + 1];
    struct answer a;
    int64_t give_up_ns = clock_ns() + DECLARE_MAX_NS;
    for (unsigned number = 0; number < o->topics;) {
        struct buffer header = {};
        topic_name(topic, sizeof topic, o, number);
        key_text(key);
        send_header(&header, o, topic, 0, false, key, CALL_ID);
        if (o->access_key)
            sign(header.bytes + signature_at(&header), o->secret_key, "first", strlen("first"));
        bool answered = call(c, &header, "first", &a, deadline_ns(o));
        buffer_free(&header);
        if (!answered)
            return false;
        if (a.code == SUCCESS) {
            number++;
            give_up_ns = clock_ns() + DECLARE_MAX_NS;
            continue;
        }
        explain(&a, c->failure, sizeof c->failure);
        if (clock_ns() > give_up_ns)
            return false;
        nanosleep(&(struct timespec){.tv_nsec = RETRY_NS}, NULL);
    }
    return true;
}

static bool remoting_attach_publisher(struct connection *, const struct options *, int64_t) {
    return true;
}

static bool remoting_attach_consumer(struct connection *c, const struct options *o, int group,
                                     int64_t until_ns) {
    struct consumer *consumer = c->own = calloc(1, sizeof *consumer);
    if (!consumer)
        die("out of memory");
    consumer->queues = o->queues;
    snprintf(consumer->topic, sizeof consumer->topic, "%s", o->topic);
    snprintf(consumer->group, sizeof consumer->group, group < 0 ? "bench-drain" : "bench-group-%d",
             group);
    for (unsigned queue = 0; group >= 0 && queue < o->queues; queue++) {
        struct buffer header = {};
        struct answer a;
        char why[FAILURE_MAX];
        buffer_text(&header, "{\"code\":%d,\"extFields\":{\"topic\":\"%s\",\"queueId\":\"%u\"",
                    GET_MAX_OFFSET, o->topic, queue);
        buffer_text(&header, HEADER_END, (unsigned long long)CALL_ID, VERSION);
        bool answered = call(c, &header, "", &a, until_ns);
        buffer_free(&header);
        if (!answered)
            return false;
        if (a.code != SUCCESS || !json_integer(a.header, a.header_size, "\"offset\":",
                                               &consumer->offsets[queue])) {
            explain(&a, why, sizeof why);
            return connection_fail(c, "cannot get the end of queue %u: %s", queue, why);
        }
    }
    return true;
}

static void remoting_consume(struct connection *c) {
    struct consumer *consumer = c->own;
    for (unsigned queue = 0; queue < consumer->queues; queue++)
        pull(c, queue);
}

/* Offsets are committed with the next pull, so there is nothing left to do. */
static bool remoting_finish_consumer(struct connection *, int64_t) {
    return true;
}

static void remoting_forget(struct connection *c) { free(c->own); }

const struct dialect remoting = {
    .name = "remoting",
    .leader_only = true,
    .handshake = remoting_handshake,
    .declare = remoting_declare,
    .attach_publisher = remoting_attach_publisher,
    .attach_consumer = remoting_attach_consumer,
    .compose = remoting_compose,
    .publish = remoting_publish,
    .consume = remoting_consume,
    .receive = remoting_receive,
    .finish_consumer = remoting_finish_consumer,
    .forget = remoting_forget,
};
