/* Converts a stored record to a serialised ReceiveMessageResponse (see proxy/messages.py). The
 * field numbers are those of RocketMQ's definition.proto and service.proto. */

#include "native.h"

#include <stdio.h>

enum { COMPRESSED = 1, MD5_BYTES = 16 };

/* Protobuf field numbers, by message type. */
enum { RESPONSE_MESSAGE = 2, RESOURCE_NAME = 2, ENTRY_KEY = 1, ENTRY_VALUE = 2 };
enum { DIGEST_TYPE = 1, DIGEST_CHECKSUM = 2, TIME_SECONDS = 1, TIME_NANOS = 2 };
enum { TOPIC = 1, USER_PROPERTIES = 2, SYSTEM_PROPERTIES = 3, BODY = 4 };
enum { TAG = 1, KEYS, MESSAGE_ID, BODY_DIGEST, BODY_ENCODING, MESSAGE_TYPE, BORN_TIMESTAMP };
enum { BORN_HOST = 8, STORE_TIMESTAMP, STORE_HOST, RECEIPT_HANDLE = 12, QUEUE_ID, QUEUE_OFFSET };
enum { DELIVERY_ATTEMPT = 16, MESSAGE_GROUP, TRACE_CONTEXT };

/* Protobuf enum values. */
enum { NORMAL = 1, FIFO = 2, IDENTITY = 1, GZIP = 2, MD5 = 2 };

/* The encoded fields of a message, without its body, must fit in this space. */
enum { FIELDS_BYTES_MAX = 4096 };

constexpr int64_t TIME_MS_MAX = 253'402'300'799'999;

/* A buffer that records an overflow instead of writing past its end. */
typedef struct {
    Py_ssize_t size;
    bool overflowed;
    char bytes[FIELDS_BYTES_MAX];
} Writer;

/* The properties that have their own fields. The size is 0 for a missing property. */
typedef struct {
    Span tag, keys, id, born_host, group, trace;
} KnownProperties;

static void clear(Writer *writer) {
    writer->size = 0;
    writer->overflowed = false;
}

static void write_span(Writer *writer, Span span) {
    if (span.size > FIELDS_BYTES_MAX - writer->size) {
        writer->overflowed = true;
        return;
    }
    put_span(writer->bytes + writer->size, span);
    writer->size += span.size;
}

static void write_varint(Writer *writer, uint64_t value) {
    char bytes[10];
    int size = 0;
    for (; value > 127; value >>= 7)
        bytes[size++] = (char)(value | 128);
    bytes[size++] = (char)value;
    write_span(writer, (Span){bytes, size});
}

static void write_number(Writer *writer, int field, int64_t value) {
    write_varint(writer, field << 3);
    write_varint(writer, value);
}

static void write_length(Writer *writer, int field, Py_ssize_t size) {
    write_varint(writer, field << 3 | 2);
    write_varint(writer, size);
}

/* Write a string field, unless it is empty. */
static void write_text(Writer *writer, int field, Span text) {
    if (text.size) {
        write_length(writer, field, text.size);
        write_span(writer, text);
    }
}

/* Write the contents of `nested` as a field, and clear `nested`. */
static void write_nested(Writer *writer, int field, Writer *nested) {
    write_length(writer, field, nested->size);
    write_span(writer, (Span){nested->bytes, nested->size});
    writer->overflowed |= nested->overflowed;
    clear(nested);
}

static void write_time(Writer *writer, int field, const char *at, Writer *scratch) {
    int64_t time_ms = (int64_t)get_number(at, 8);
    time_ms = time_ms < 0 ? 0 : time_ms > TIME_MS_MAX ? TIME_MS_MAX : time_ms;
    write_number(scratch, TIME_SECONDS, time_ms / 1000);
    write_number(scratch, TIME_NANOS, time_ms % 1000 * 1000000);
    write_nested(writer, field, scratch);
}

static void write_host(Writer *writer, int field, const char *at, bool with_port) {
    const uint8_t *address = (const uint8_t *)at;
    char text[sizeof "255.255.255.255:4294967295"];
    int size = sprintf(text, "%u.%u.%u.%u", address[0], address[1], address[2], address[3]);
    if (with_port)
        size += sprintf(text + size, ":%u", (unsigned)get_number(at + 4, 4));
    write_text(writer, field, (Span){text, size});
}

/* Remove the text up to the first separator from `rest`, and return it without the separator. */
static Span take_until(Span *rest, char separator) {
    const char *stop = memchr(rest->at, separator, rest->size);
    Span piece = {rest->at, stop ? stop - rest->at : rest->size};
    Py_ssize_t taken = piece.size + (stop != NULL);
    *rest = (Span){rest->at + taken, rest->size - taken};
    return piece;
}

static void remember(KnownProperties *known, Span key, Span value) {
    if (equals(key, LITERAL("TAGS")))
        known->tag = value;
    else if (equals(key, LITERAL("KEYS")))
        known->keys = value;
    else if (equals(key, LITERAL("UNIQ_KEY")))
        known->id = value;
    else if (equals(key, LITERAL("__BORNHOST")))
        known->born_host = value;
    else if (equals(key, LITERAL("__SHARDINGKEY")))
        known->group = value;
    else if (equals(key, LITERAL("TRACE_CONTEXT")))
        known->trace = value;
}

/* Write the user properties, and collect the known ones. `special` maps the name of each hidden
 * property to whether it needs the Python code. A repeated key is written again, because the last
 * entry of a protobuf map takes precedence. */
static Outcome write_user_properties(Writer *message, Span properties, PyObject *special,
                                     KnownProperties *known, Writer *scratch) {
    while (properties.size) {
        Span value = take_until(&properties, '\2'), key = take_until(&value, '\1');
        if (!key.size || !value.size)
            continue;
        PyObject *name = PyBytes_FromStringAndSize(key.at, key.size);
        PyObject *needs_python = name ? PyDict_GetItemWithError(special, name) : NULL;
        Py_XDECREF(name);
        if (needs_python == Py_True)
            return DECLINED;
        if (!needs_python && PyErr_Occurred())
            return FAILED;
        remember(known, key, value);
        if (!needs_python) {
            write_text(scratch, ENTRY_KEY, key);
            write_text(scratch, ENTRY_VALUE, value);
            write_nested(message, USER_PROPERTIES, scratch);
        }
    }
    return known->id.size ? DONE : DECLINED;
}

static Outcome write_digest(Writer *system, Span body, PyObject *md5, Writer *scratch) {
    PyObject *view = PyMemoryView_FromMemory((char *)body.at, body.size, PyBUF_READ);
    PyObject *digest = view ? PyObject_CallFunctionObjArgs(md5, view, NULL) : NULL;
    Py_XDECREF(view);
    if (!digest)
        return FAILED;
    bool is_valid = PyBytes_CheckExact(digest) && PyBytes_Size(digest) == MD5_BYTES;
    if (is_valid) {
        const uint8_t *bytes = (const uint8_t *)PyBytes_AsString(digest);
        char text[2 * MD5_BYTES];
        for (int i = 0; i < 2 * MD5_BYTES; i++)
            text[i] = "0123456789ABCDEF"[i % 2 ? bytes[i / 2] & 15 : bytes[i / 2] >> 4];
        write_number(scratch, DIGEST_TYPE, MD5);
        write_text(scratch, DIGEST_CHECKSUM, (Span){text, sizeof text});
        write_nested(system, BODY_DIGEST, scratch);
    }
    Py_DECREF(digest);
    return is_valid ? DONE : DECLINED;
}

static void write_system_properties(Writer *system, const char *record, KnownProperties known,
                                    int64_t attempt, Writer *scratch) {
    write_text(system, TAG, known.tag);
    while (known.keys.size)
        write_text(system, KEYS, take_until(&known.keys, ' '));
    write_text(system, MESSAGE_ID, known.id);
    bool is_compressed = get_number(record + SYS_FLAG_AT, 4) & COMPRESSED;
    write_number(system, BODY_ENCODING, is_compressed ? GZIP : IDENTITY);
    write_number(system, MESSAGE_TYPE, known.group.size ? FIFO : NORMAL);
    write_time(system, BORN_TIMESTAMP, record + BORN_MS_AT, scratch);
    if (known.born_host.size)
        write_text(system, BORN_HOST, known.born_host);
    else
        write_host(system, BORN_HOST, record + BORN_HOST_AT, false);
    write_time(system, STORE_TIMESTAMP, record + STORED_MS_AT, scratch);
    write_host(system, STORE_HOST, record + STORE_HOST_AT, true);
    write_number(system, QUEUE_ID, (int32_t)get_number(record + QUEUE_ID_AT, 4));
    write_number(system, QUEUE_OFFSET, (int64_t)get_number(record + QUEUE_OFFSET_AT, 8));
    if (!attempt)
        attempt = (int64_t)(int32_t)get_number(record + RECONSUME_TIMES_AT, 4) + 1;
    write_number(system, DELIVERY_ATTEMPT, attempt > INT32_MAX ? INT32_MAX : attempt);
    write_text(system, MESSAGE_GROUP, known.group);
    write_text(system, TRACE_CONTEXT, known.trace);
}

PyObject *encode_received_message(PyObject *, PyObject *arguments) {
    Span record, topic, receipt;
    long long attempt;
    PyObject *special, *md5;
    if (!PyArg_ParseTuple(arguments, "y#s#s#LO!O", &record.at, &record.size, &topic.at, &topic.size,
                          &receipt.at, &receipt.size, &attempt, &PyDict_Type, &special, &md5))
        return NULL;
    Writer message, system, scratch;
    KnownProperties known = {};
    clear(&message);
    clear(&system);
    clear(&scratch);
    Record decoded;
    Span rest = record;
    if (attempt < 0 || attempt > INT32_MAX || !receipt.size || !take_record(&rest, &decoded) ||
        rest.size)
        return result_of(DECLINED, NULL);
    Span body = decoded.body;
    Outcome outcome =
        write_user_properties(&message, decoded.properties, special, &known, &scratch);
    if (outcome == DONE)
        outcome = write_digest(&system, body, md5, &scratch);
    if (outcome != DONE)
        return result_of(outcome, NULL);
    write_system_properties(&system, record.at, known, attempt, &scratch);
    write_text(&system, RECEIPT_HANDLE, receipt);
    write_nested(&message, SYSTEM_PROPERTIES, &system);
    write_text(&scratch, RESOURCE_NAME, topic);
    write_nested(&message, TOPIC, &scratch);
    write_length(&message, BODY, body.size);
    if (message.overflowed)
        return result_of(DECLINED, NULL);
    write_length(&scratch, RESPONSE_MESSAGE, message.size + body.size);
    PyObject *response = PyBytes_FromStringAndSize(NULL, scratch.size + message.size + body.size);
    if (response) {
        char *to = put_span(PyBytes_AsString(response), (Span){scratch.bytes, scratch.size});
        put_span(put_span(to, (Span){message.bytes, message.size}), body);
    }
    return response;
}
