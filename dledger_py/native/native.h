/* Declarations shared by the C files: byte spans, big-endian integers and function prototypes. */

#pragma once

#define Py_LIMITED_API 0x030B0000 /* one binary for Python 3.11 and later */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

/* Python 3.11 and 3.12 accept `#` in a format only under these names. The stable ABI keeps them,
 * but the headers of Python 3.13 and newer do not select them for PY_SSIZE_T_CLEAN. */
#if PY_VERSION_HEX >= 0x030D0000
#define PyArg_ParseTuple _PyArg_ParseTuple_SizeT
#define PyObject_CallFunction _PyObject_CallFunction_SizeT
#define Py_BuildValue _Py_BuildValue_SizeT
PyAPI_FUNC(int) PyArg_ParseTuple(PyObject *arguments, const char *format, ...);
PyAPI_FUNC(PyObject *) PyObject_CallFunction(PyObject *callable, const char *format, ...);
PyAPI_FUNC(PyObject *) Py_BuildValue(const char *format, ...);
#endif

#include <stdbool.h>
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
#define POSITION_MAX (1LL << 62)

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
    return outcome == DECLINED ? Py_NewRef(Py_None) : NULL;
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
enum { LETTERS = 'z' - 'a' + 1, ACCESS_KEY = LETTERS, SIGNATURE, FIELD_COUNT };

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
} SendHeader;

bool read_send_header(Span json, SendHeader *header);
Py_ssize_t unescape(Span text, char *to);
Py_ssize_t write_signed_values(const SendHeader *header, char *to);

/* signatures.c */
typedef struct {
    PyObject *publisher_secret; /* the guard's callback, or None if access control is off */
    PyObject *hmac_states;
    PyObject *asked; /* NULL, or an owned dict of HMAC states by (access key, topic) */
    /* These fields describe the last send. `asked` owns the HMAC states. */
    Span access_key, topic;
    PyObject *inner, *outer;
} Verifier;

bool intern_hash_methods(void);
Outcome verify_send(Verifier *verifier, PyObject *connection, const SendHeader *header, Span body);

/* records.c */
typedef struct {
    long long queue_id, flag, sys_flag, born_ms, stored_ms, reconsume_times;
    Span born_host, store_host, topic, body, properties;
    int64_t body_crc;
} Record;

bool import_crc32(void);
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
bool intern_queue_attributes(void);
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
    describe_entries;
