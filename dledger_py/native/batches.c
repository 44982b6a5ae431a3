/* Encodes the records of a client's batch. The items are untrusted network input with this layout:
 * size u32, magic u32, CRC u32, flag i32, body size u32, body, properties size u16, properties. */

#include "native.h"

enum { ITEM_HEAD_BYTES = 20, ITEM_OVERHEAD = ITEM_HEAD_BYTES + 2 };

/* Read one item. Return false if its three sizes are inconsistent with each other or with the
 * remaining length of the batch. */
static bool take_item(Span *rest, Record *record) {
    if (rest->size < ITEM_OVERHEAD)
        return false;
    int64_t size = get_number(rest->at, 4), body_size = get_number(rest->at + 16, 4);
    if (size > rest->size || ITEM_OVERHEAD + body_size > size)
        return false;
    const char *behind_body = rest->at + ITEM_HEAD_BYTES + body_size;
    record->flag = get_number(rest->at + 12, 4);
    record->body = (Span){rest->at + ITEM_HEAD_BYTES, body_size};
    record->properties = (Span){behind_body + 2, get_number(behind_body, 2)};
    *rest = (Span){rest->at + size, rest->size - size};
    return ITEM_OVERHEAD + body_size + record->properties.size == size;
}

bool take_plain_item(Span *rest, PyObject *slow_words, Record *record, int *tags_code) {
    return take_item(rest, record) && record->properties.size <= PROPERTIES_BYTES_MAX &&
           is_utf8(record->properties) && !contains_any(record->properties, slow_words) &&
           find_tags_code(record->properties, tags_code);
}

/* Store `value` in a new tuple. This steals the reference to `value`, which may be NULL. */
static bool set_field(PyObject *tuple, Py_ssize_t index, PyObject *value) {
    return value && PyTuple_SetItem(tuple, index, value) == 0;
}

/* Create a `Message`. It is filled in place, because `tuple.__new__` would make a batch 60% slower.
 * This leaves the tuple's cached hash at 0, so the result must not be hashed. */
static PyObject *new_message(PyTypeObject *type, PyObject *topic, int code, Record *record) {
    PyObject *message = PyType_GenericAlloc(type, 4);
    if (message && !(set_field(message, 0, Py_NewRef(topic)) &&
                     set_field(message, 1, PyLong_FromLongLong(record->queue_id)) &&
                     set_field(message, 2, PyLong_FromLong(code)) &&
                     set_field(message, 3, encode_record(record))))
        Py_CLEAR(message);
    return message;
}

PyObject *encode_batch(PyObject *, PyObject *arguments) {
    Span rest;
    Record r;
    PyObject *topic, *slow_words;
    PyTypeObject *message_type;
    Py_ssize_t messages_left, bytes_left;
    if (!PyArg_ParseTuple(arguments, "y#(ULLLy#Ly#L)O!nnO!", &rest.at, &rest.size, &topic,
                          &r.queue_id, &r.sys_flag, &r.born_ms, &r.born_host.at, &r.born_host.size,
                          &r.stored_ms, &r.store_host.at, &r.store_host.size, &r.reconsume_times,
                          &PyTuple_Type, &slow_words, &messages_left, &bytes_left, &PyType_Type,
                          &message_type) ||
        !(r.topic.at = PyUnicode_AsUTF8AndSize(topic, &r.topic.size)))
        return NULL;
    PyObject *messages = PyList_New(0);
    if (!messages)
        return NULL;
    do {
        int code;
        if (!take_plain_item(&rest, slow_words, &r, &code))
            return result_of(DECLINED, messages);
        bytes_left -= RECORD_OVERHEAD + r.body.size + r.topic.size + r.properties.size;
        if (--messages_left < 0 || bytes_left < 0)
            return result_of(DECLINED, messages);
        if ((r.body_crc = body_crc(r.body)) < 0)
            return result_of(FAILED, messages);
        if (!append_new(messages, new_message(message_type, topic, code, &r)))
            return result_of(FAILED, messages);
    } while (rest.size);
    return messages;
}
