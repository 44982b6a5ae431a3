/* Parses the record of a half message, and copies it for a commit (see
 * broker/transaction/stored_halves.py). Only V1 records with IPv4 hosts are handled. */

#include "native.h"

enum { QUEUE_DIGITS_MAX = 9, TIMING_KEYS_MAX = 8 };

/* Return false unless `data` is exactly one record. */
static bool split_record(Span data, Record *record) {
    return take_record(&data, record) && !data.size;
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

PyObject *parse_half(PyObject *, PyObject *arguments) {
    PyObject *data, *tuple;
    Keys timing_keys;
    if (!PyArg_ParseTuple(arguments, "SO!", &data, &PyTuple_Type, &tuple))
        return NULL;
    Record r = {};
    if (!split_record((Span){PyBytes_AsString(data), PyBytes_Size(data)}, &r) ||
        !borrow_keys(tuple, &timing_keys))
        return result_of(DECLINED, NULL);
    int64_t crc = body_crc(r.body);
    if (crc < 0)
        return NULL;
    Wanted w = find_wanted(r.properties, &timing_keys);
    int queue_id = parse_queue_id(w.queue_id);
    if (crc != r.body_crc || !w.topic.size || queue_id < 0)
        return result_of(DECLINED, NULL);
    return Py_BuildValue("OLns#s#s#is#O", data, r.sys_flag, r.body.size, r.properties.at,
                         r.properties.size, w.group.at, w.group.size, w.topic.at, w.topic.size,
                         queue_id, w.tag.at, w.tag.size, w.is_timed ? Py_True : Py_False);
}

PyObject *committed_record(PyObject *, PyObject *arguments) {
    Span data, topic, properties, store_host;
    Record r;
    int queue_id, sys_flag;
    long long now_ms, position;
    if (!PyArg_ParseTuple(arguments, "y#s#iy#iLy#L", &data.at, &data.size, &topic.at, &topic.size,
                          &queue_id, &properties.at, &properties.size, &sys_flag, &now_ms,
                          &store_host.at, &store_host.size, &position))
        return NULL;
    if (!split_record(data, &r) || store_host.size != HOST_BYTES || sys_flag & IPV6_BITS ||
        topic.size > TOPIC_BYTES_MAX || properties.size > PROPERTIES_BYTES_MAX)
        return result_of(DECLINED, NULL);
    r.topic = topic;
    r.queue_id = queue_id;
    r.properties = properties;
    r.sys_flag = sys_flag;
    r.stored_ms = now_ms;
    r.store_host = store_host;
    PyObject *record = encode_record(&r);
    if (record)
        put_number(PyBytes_AsString(record) + PREPARED_OFFSET_AT, position, 8);
    return record;
}
