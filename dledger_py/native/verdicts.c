/* Parses the record of a half message, and copies it for a commit (see
 * broker/transaction/stored_halves.py). Only V1 records with IPv4 hosts are handled. */

#include "native.h"

/* The layout is defined in remoting/wire/message.py. */
enum {
    MAGIC_AT = 4,
    CRC_AT = 8,
    FLAG_AT = 16,
    SYS_FLAG_AT = 36,
    BORN_MS_AT = 40,
    BORN_HOST_AT = 48,
    RECONSUME_TIMES_AT = 72,
    PREPARED_OFFSET_AT = 76,
    BODY_SIZE_AT = 84,
    IPV6_FLAGS = 16 | 32,
};

enum { QUEUE_DIGITS_MAX = 9, TIMING_KEYS_MAX = 8 };

/* Locate the fields of a record. Return false unless the record fills `data` exactly. */
static bool split_record(Span data, Record *record) {
    const char *at = data.at;
    if (data.size < RECORD_OVERHEAD || (int32_t)get_number(at, 4) != data.size ||
        get_number(at + MAGIC_AT, 4) != 0xDAA320A7 || get_number(at + SYS_FLAG_AT, 4) & IPV6_FLAGS)
        return false;
    int64_t body_size = get_number(at + BODY_SIZE_AT, 4), left = data.size - RECORD_OVERHEAD;
    if ((left -= body_size) < 0)
        return false;
    record->body = (Span){at + RECORD_HEAD_BYTES, body_size};
    const char *after_body = record->body.at + body_size;
    record->topic = (Span){after_body + 1, (uint8_t)*after_body};
    if ((left -= record->topic.size) < 0)
        return false;
    const char *after_topic = record->topic.at + record->topic.size;
    record->properties = (Span){after_topic + 2, get_number(after_topic, 2)};
    record->body_crc = get_number(at + CRC_AT, 4);
    record->flag = get_number(at + FLAG_AT, 4);
    record->sys_flag = (int32_t)get_number(at + SYS_FLAG_AT, 4);
    record->born_ms = (int64_t)get_number(at + BORN_MS_AT, 8);
    record->born_host = (Span){at + BORN_HOST_AT, HOST_BYTES};
    record->reconsume_times = get_number(at + RECONSUME_TIMES_AT, 4);
    return record->properties.size == left;
}

/* The properties that a verdict needs. A missing property is empty. */
typedef struct {
    Span group, topic, queue_id, tag;
    bool is_timed;
} Wanted;

typedef struct {
    Span keys[TIMING_KEYS_MAX];
    Py_ssize_t count;
} Keys;

/* Borrow the contents of a tuple of bytes objects. Return false if it is anything else. */
static bool borrow_keys(PyObject *tuple, Keys *keys) {
    if ((keys->count = PyTuple_Size(tuple)) > TIMING_KEYS_MAX)
        return false;
    for (Py_ssize_t i = 0; i < keys->count; i++) {
        PyObject *key = PyTuple_GetItem(tuple, i);
        if (!PyBytes_CheckExact(key))
            return false;
        keys->keys[i] = (Span){PyBytes_AsString(key), PyBytes_Size(key)};
    }
    return true;
}

static bool is_one_of(Span key, const Keys *keys) {
    for (Py_ssize_t i = 0; i < keys->count; i++)
        if (equals(key, keys->keys[i]))
            return true;
    return false;
}

/* Split the properties like `properties.decode`, which ignores empty values. */
static Wanted find_wanted(Span properties, const Keys *timing_keys) {
    Wanted wanted = {LITERAL(""), LITERAL(""), LITERAL(""), LITERAL(""), false};
    const char *at = properties.at, *end = at + properties.size;
    while (at < end) {
        const char *separator = memchr(at, '\2', end - at), *stop = separator ? separator : end;
        const char *key_end = memchr(at, '\1', stop - at);
        if (key_end && key_end + 1 < stop) {
            Span key = {at, key_end - at}, value = {key_end + 1, stop - key_end - 1};
            if (equals(key, LITERAL("PGROUP")))
                wanted.group = value;
            else if (equals(key, LITERAL("REAL_TOPIC")))
                wanted.topic = value;
            else if (equals(key, LITERAL("REAL_QID")))
                wanted.queue_id = value;
            else if (equals(key, LITERAL("TAGS")))
                wanted.tag = value;
            else if (is_one_of(key, timing_keys))
                wanted.is_timed = true;
        }
        at = separator ? separator + 1 : end;
    }
    return wanted;
}

/* Return the value of a short decimal number, or -1 for any other text. */
static int parse_queue_id(Span text) {
    if (!text.size || text.size > QUEUE_DIGITS_MAX)
        return -1;
    int value = 0;
    for (Py_ssize_t i = 0; i < text.size; i++) {
        if (text.at[i] < '0' || text.at[i] > '9')
            return -1;
        value = 10 * value + (text.at[i] - '0');
    }
    return value;
}

static bool has_only_ascii(Span text) {
    uint8_t all = 0;
    for (Py_ssize_t i = 0; i < text.size; i++)
        all |= (uint8_t)text.at[i];
    return all < 0x80;
}

PyObject *parse_half(PyObject *Py_UNUSED(module), PyObject *arguments) {
    PyObject *data, *tuple;
    Keys timing_keys;
    if (!PyArg_ParseTuple(arguments, "SO!", &data, &PyTuple_Type, &tuple))
        return NULL;
    Record r = {0};
    if (!split_record((Span){PyBytes_AsString(data), PyBytes_Size(data)}, &r) ||
        !has_only_ascii(r.topic) || !borrow_keys(tuple, &timing_keys))
        return result_of(DECLINED, NULL);
    int64_t crc = body_crc(r.body);
    if (crc < 0)
        return NULL;
    Wanted w = find_wanted(r.properties, &timing_keys);
    int queue_id = parse_queue_id(w.queue_id);
    if (crc != r.body_crc || !w.topic.size || queue_id < 0)
        return result_of(DECLINED, NULL);
    PyObject *fields =
        Py_BuildValue("OLns#s#s#is#O", data, r.sys_flag, r.body.size, r.properties.at,
                      r.properties.size, w.group.at, w.group.size, w.topic.at, w.topic.size,
                      queue_id, w.tag.at, w.tag.size, w.is_timed ? Py_True : Py_False);
    if (fields || !PyErr_ExceptionMatches(PyExc_UnicodeDecodeError))
        return fields;
    PyErr_Clear();
    return result_of(DECLINED, NULL);
}

PyObject *committed_record(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span data, topic, properties;
    Record r = {0};
    int queue_id, sys_flag;
    long long position;
    if (!PyArg_ParseTuple(arguments, "y#s#iy#iLy#L", &data.at, &data.size, &topic.at, &topic.size,
                          &queue_id, &properties.at, &properties.size, &sys_flag, &r.stored_ms,
                          &r.store_host.at, &r.store_host.size, &position))
        return NULL;
    if (!split_record(data, &r) || r.store_host.size != HOST_BYTES || sys_flag & IPV6_FLAGS ||
        topic.size > TOPIC_BYTES_MAX || properties.size > PROPERTIES_BYTES_MAX)
        return result_of(DECLINED, NULL);
    r.topic = topic;
    r.queue_id = queue_id;
    r.properties = properties;
    r.sys_flag = sys_flag;
    PyObject *record = encode_record(&r);
    if (record)
        put_number(PyBytes_AsString(record) + PREPARED_OFFSET_AT, position, 8);
    return record;
}
