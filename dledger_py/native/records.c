/* Encodes and decodes a message's stored record, and computes its body checksum (see
 * remoting/wire/message.py). */

#include "native.h"

enum : uint32_t { MAGIC_V1 = 0xDAA320A7, BODY_CRC_MASK = 0x7FFFFFFF };

/* The CRC function from zlib-ng, which uses the processor's carry-less multiplication. Calling it
 * through Python is cheaper than running zlib's loop over 1 KiB, and avoids a build dependency. */
static PyObject *crc32;

/* The argument of a CRC function. Creating a memoryview takes longer than the CRC of 1 KiB. */
typedef struct {
    PyObject base;
    Span bytes;
} Input;

static PyObject *input_type;

static int get_input(PyObject *self, Py_buffer *view, int flags) {
    Span bytes = ((Input *)self)->bytes;
    return PyBuffer_FillInfo(view, self, (char *)bytes.at, bytes.size, true, flags);
}

static PyType_Spec input_spec = {
    .name = "dledger_py.native._hot_path.ChecksumInput",
    .basicsize = sizeof(Input),
    .slots = (PyType_Slot[]){{Py_bf_getbuffer, get_input}, {}},
};

bool import_crc32() {
    PyObject *library = PyImport_ImportModule("zlib_ng.zlib_ng");
    crc32 = library ? PyObject_GetAttrString(library, "crc32") : NULL;
    Py_XDECREF(library);
    return crc32 && (input_type = PyType_FromSpec(&input_spec));
}

/* Call a library's CRC function. Return -1 if an exception was raised. */
int64_t checksum(PyObject *function, Span bytes, uint32_t so_far) {
    Input *input = PyObject_New(Input, (PyTypeObject *)input_type);
    if (!input)
        return -1;
    input->bytes = bytes;
    PyObject *start = so_far ? PyLong_FromUnsignedLong(so_far) : NULL; /* The default is 0. */
    PyObject *crc =
        start || !so_far ? PyObject_CallFunctionObjArgs(function, input, start, NULL) : NULL;
    int64_t value = crc ? (int64_t)(uint32_t)PyLong_AsUnsignedLongMask(crc) : -1;
    Py_DECREF(input);
    Py_XDECREF(start);
    Py_XDECREF(crc);
    return value;
}

/* Continue a CRC-32. Return -1 if an exception was raised. */
int64_t continue_crc32(Span bytes, uint32_t so_far) { return checksum(crc32, bytes, so_far); }

/* Return the CRC of a message body, or -1 if an exception was raised. */
int64_t body_crc(Span body) {
    int64_t crc = checksum(crc32, body, 0);
    return crc < 0 ? crc : crc & BODY_CRC_MASK;
}

/* Encode a record like `message.encode_record`, if it has IPv4 hosts and a short topic name. */
PyObject *encode_record(const Record *record) {
    if (record->born_host.size != HOST_BYTES || record->store_host.size != HOST_BYTES ||
        record->topic.size > TOPIC_BYTES_MAX || record->properties.size > PROPERTIES_BYTES_MAX)
        return PyErr_Format(PyExc_ValueError,
                            "a plain record needs IPv4 hosts, and a topic and properties within "
                            "the size limits");
    Py_ssize_t size =
        RECORD_OVERHEAD + record->body.size + record->topic.size + record->properties.size;
    PyObject *encoded = PyBytes_FromStringAndSize(NULL, size);
    if (!encoded)
        return NULL;
    char *to = put_number(PyBytes_AsString(encoded), size, 4);
    to = put_number(to, MAGIC_V1, 4);
    to = put_number(to, record->body_crc, 4);
    to = put_number(to, record->queue_id, 4);
    to = put_number(to, record->flag, 4);
    to = put_number(to, 0, 8); /* the queue offset and physical offset, which a pull fills in */
    to = put_number(to, 0, 8);
    to = put_number(to, record->sys_flag, 4);
    to = put_span(put_number(to, record->born_ms, 8), record->born_host);
    to = put_span(put_number(to, record->stored_ms, 8), record->store_host);
    to = put_number(to, record->reconsume_times, 4);
    to = put_number(to, 0, 8); /* the log position of the half message */
    to = put_span(put_number(to, record->body.size, 4), record->body);
    to = put_span(put_number(to, record->topic.size, 1), record->topic);
    put_span(put_number(to, record->properties.size, 2), record->properties);
    return encoded;
}

/* Decode the first record of `rest`, like `decode_record`, and advance past it. Return false unless
 * it is a V1 record with IPv4 hosts and valid UTF-8. The body's CRC is not checked. */
bool take_record(Span *rest, Record *record) {
    if (rest->size < RECORD_OVERHEAD)
        return false;
    const char *at = rest->at;
    int64_t size = get_number(at, 4), body_size = get_number(at + BODY_SIZE_AT, 4);
    if (size > rest->size || RECORD_OVERHEAD + body_size > size ||
        get_number(at + MAGIC_AT, 4) != MAGIC_V1 || get_number(at + SYS_FLAG_AT, 4) & IPV6_BITS)
        return false;
    const char *after_body = at + RECORD_HEAD_BYTES + body_size;
    Span topic = {after_body + 1, (uint8_t)*after_body};
    if (RECORD_OVERHEAD + body_size + topic.size > size)
        return false;
    Span properties = {topic.at + topic.size + 2, get_number(topic.at + topic.size, 2)};
    if (RECORD_OVERHEAD + body_size + topic.size + properties.size != size ||
        properties.size > PROPERTIES_BYTES_MAX || !is_utf8(topic) || !is_utf8(properties))
        return false;
    *record = (Record){
        .body_crc = get_number(at + CRC_AT, 4),
        .queue_id = (int32_t)get_number(at + QUEUE_ID_AT, 4),
        .flag = (int32_t)get_number(at + FLAG_AT, 4),
        .sys_flag = (int32_t)get_number(at + SYS_FLAG_AT, 4),
        .born_ms = (long long)get_number(at + BORN_MS_AT, 8),
        .born_host = {at + BORN_HOST_AT, HOST_BYTES},
        .stored_ms = (long long)get_number(at + STORED_MS_AT, 8),
        .store_host = {at + STORE_HOST_AT, HOST_BYTES},
        .reconsume_times = (int32_t)get_number(at + RECONSUME_TIMES_AT, 4),
        .body = {at + RECORD_HEAD_BYTES, body_size},
        .topic = topic,
        .properties = properties,
    };
    *rest = (Span){at + size, rest->size - size};
    return true;
}
