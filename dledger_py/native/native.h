/* Declarations shared by the C files: byte spans, big-endian integers and function prototypes. */

#pragma once

#define Py_LIMITED_API 0x030E0000 /* one binary for Python 3.14 and later */
#include <Python.h>

#include <stdint.h>
#include <string.h>

/* A range of bytes that is owned by a Python object or by the stack. */
typedef struct {
    const char *at;
    Py_ssize_t size;
} Span;

#define LITERAL(text) ((Span){text, sizeof(text) - 1})

/* FAILED means that a Python exception is set. DECLINED leaves the work to the Python code. */
typedef enum { FAILED = -1, DECLINED = 0, DONE = 1 } Outcome;

enum {
    UNIT_BYTES = 20,        /* broker/formats.py */
    RECORD_HEAD_BYTES = 88, /* remoting/wire/message.py, with IPv4 hosts */
    RECORD_OVERHEAD = 91,
    HOST_BYTES = 8,
    TOPIC_BYTES_MAX = 127,
    PROPERTIES_BYTES_MAX = 32767,
};

/* The positions of the fields in a record with IPv4 hosts. */
enum { MAGIC_AT = 4, CRC_AT = 8, QUEUE_ID_AT = 12, FLAG_AT = 16, QUEUE_OFFSET_AT = 20 };
enum { POSITION_AT = 28, SYS_FLAG_AT = 36, BORN_MS_AT = 40, BORN_HOST_AT = 48, STORED_MS_AT = 56 };
enum { STORE_HOST_AT = 64, RECONSUME_TIMES_AT = 72, PREPARED_OFFSET_AT = 76, BODY_SIZE_AT = 84 };

/* The bits of sysFlag. The C code accepts only the first two kinds in a send. */
enum { COMPRESSION_BITS = 0x701, TRANSACTION_PREPARED = 4, IPV6_BITS = 0x30 };

/* Larger positions and offsets are declined, so that adding a size to them cannot overflow. */
constexpr long long POSITION_MAX = 1LL << 62;

static inline bool equals(Span one, Span other) {
    return one.size == other.size && memcmp(one.at, other.at, one.size) == 0;
}

static inline uint64_t get_number(const char *at, int bytes) {
    uint64_t value = 0;
    for (int i = 0; i < bytes; i++)
        value = value << 8 | (uint8_t)at[i];
    return value;
}

/* The put functions return a pointer to the first byte after the data that they wrote. */
static inline char *put_number(char *to, uint64_t value, int bytes) {
    for (int i = 0; i < bytes; i++)
        to[i] = (char)(value >> 8 * (bytes - 1 - i));
    return to + bytes;
}

static inline char *put_span(char *to, Span span) {
    return (char *)memcpy(to, span.at, span.size) + span.size;
}

static inline char *put_decimal(char *to, long long value) {
    char digits[20], *end = digits + sizeof digits, *first = end;
    uint64_t left = value < 0 ? -(uint64_t)value : (uint64_t)value;
    do
        *--first = (char)('0' + left % 10);
    while (left /= 10);
    if (value < 0)
        *--first = '-';
    return put_span(to, (Span){first, end - first});
}

/* Append a new reference to the list and release it. Return false if the item is NULL or an
 * exception was raised. */
static inline bool append_new(PyObject *list, PyObject *item) {
    bool appended = item && PyList_Append(list, item) == 0;
    Py_XDECREF(item);
    return appended;
}

/* Convert an outcome to a Python return value: `result` for DONE, None for DECLINED, or NULL for
 * FAILED. */
static inline PyObject *result_of(Outcome outcome, PyObject *result) {
    if (outcome == DONE)
        return result;
    Py_XDECREF(result);
    return outcome == DECLINED ? Py_None : NULL;
}

/* text.c */
enum { HIGH_SURROGATE = 0xD800, LOW_SURROGATE = 0xDC00, SURROGATE_COUNT = 0x400 };

static inline bool is_surrogate(int32_t point) {
    return point >= HIGH_SURROGATE && point < LOW_SURROGATE + SURROGATE_COUNT;
}

int32_t take_code_point(Span *rest);
char *put_code_point(char *to, int32_t point);
bool is_utf8(Span text);

/* send_header.c */
enum { PREFIX_BYTES = 8, LETTERS = 'z' - 'a' + 1 };
enum { ACCESS_KEY = LETTERS, SIGNATURE };
enum { FORWARDED_BY = SIGNATURE + 1, CLIENT_ADDRESS, MEMBER_SIGNATURE, FIELD_COUNT };

/* The header fields, starting with those that code 310 names with a single letter. Values are still
 * JSON-escaped, and `at` is NULL for a missing field. */
typedef Span Fields[FIELD_COUNT];

typedef struct {
    Py_ssize_t size; /* the size of the JSON header */
    Fields fields;
    int64_t code, opaque, queue_id, sys_flag, flag, reconsume_times, born_ms;
    bool is_batch;
    Span topic;
    Span properties; /* still JSON-escaped */
    Span opaque_text;
    const char *fields_end; /* the brace that closes the fields */
} SendHeader;

static inline bool has_forwarding_fields(const SendHeader *header) {
    const Span *fields = header->fields;
    return fields[FORWARDED_BY].at || fields[CLIENT_ADDRESS].at || fields[MEMBER_SIGNATURE].at;
}

bool split_frame(Span rest, Span *json, Span *body);
bool read_born_host(Span text, char packed[HOST_BYTES]);
bool read_send_header(Span json, SendHeader *header);
Py_ssize_t unescape(Span text, char *to);
Py_ssize_t write_signed_values(const SendHeader *header, char *to);

/* hmacs.c */
typedef struct Hash Hash;
extern Hash sha1, sha256;
bool import_hashes();
/* Write the HMAC of two spans. Return false if an exception was raised. */
bool write_hmac(const Hash *hash, PyObject *secret, Span one, Span other, char *to);

/* signatures.c */
enum { MEMBER_SIGNATURE_BYTES = 64 };

typedef struct {
    PyObject *publisher_secret; /* the guard's callback, or None if access control is off */
    PyObject *member_secrets; /* `ClusterKeys.forwarding_secrets`, or an empty tuple */
    PyObject *asked; /* NULL, or an owned dict of secrets by (access key, topic, source) */
    /* These fields describe the last send. `asked` owns the secret. */
    Span access_key, topic, source;
    PyObject *secret;
} Verifier;

bool is_origin_text(Span text);
Outcome sign_origin(PyObject *secret, Span member, Span client, Span signature, char *to);
Outcome verify_send(Verifier *verifier, PyObject *connection, const SendHeader *header, Span body);

/* records.c */
typedef struct {
    long long queue_id, flag, sys_flag, born_ms, stored_ms, reconsume_times;
    Span born_host, store_host, topic, body, properties;
    int64_t body_crc;
} Record;

bool import_crc32();
int64_t checksum(PyObject *function, Span bytes, uint32_t so_far);
int64_t continue_crc32(Span bytes, uint32_t so_far);
int64_t body_crc(Span body);
PyObject *encode_record(const Record *record);
bool take_record(Span *rest, Record *record);

/* puts.c, offsets.c: broker/state/put_messages.py */
enum { PUT_TAG = 1, PUT_VERSION = 1, PUT_HEAD_BYTES = 16, PUT_QUEUE_BYTES = 5, PUT_ROW_BYTES = 14 };

/* queues.c */

/* The attribute names of `TopicConfig`, `QueueRange`, `ConsumeQueue`, `IndexMessages`, `End` and
 * `Entry`. They are interned because Python caches attribute lookups only for interned names. */
typedef struct {
    PyObject *read_queues, *write_queues, *next_offset, *last_stored_ms, *tail;
    PyObject *topic, *queue_id, *first_offset, *units;
    PyObject *index, *term, *position, *crc, *kind, *payload;
} Attributes;

extern Attributes attributes;
bool intern_queue_attributes();
long long get_int_attr(PyObject *object, PyObject *name);
bool set_int_attr(PyObject *object, PyObject *name, long long value);
PyObject *find_queue(PyObject *queues, PyObject *topic, PyObject *queue_id);

/* entries.c */
PyObject *split_entries(PyObject *body, uint64_t index, uint64_t term, PyObject *entry_type,
                        PyObject *crc32c);

/* batches.c */
bool take_plain_item(Span *rest, PyObject *slow_words, Record *record, int *tags_code);

/* properties.c */
bool contains_any(Span properties, PyObject *words);
bool find_property(Span properties, Span key, Span *value);
bool find_tags_code(Span properties, int *code);

/* The module's functions, which interface.py describes. */
typedef PyObject *Function(PyObject *module, PyObject *arguments);
Function read_sends, render_answers, encode_batch, encode_put_messages, apply_put_messages,
    copy_due_records, parse_half, committed_record, append_units, plan_reads, extract_records,
    encode_received_message, split_call_frames, decode_headers, read_grpc_send, encode_integers,
    decode_raft_message, walk_entries, add_identities, survey_apache_records, copy_apache_records,
    copy_records, index_records, sort_numbers, count_leading, split_peer_frames, encode_entries,
    describe_entries, forward_sends, relay_responses, find_keys;
