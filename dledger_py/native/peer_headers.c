/* Splits the frames between members, and encodes and decodes the header of a Raft message. The
 * header is a short CBOR array of unsigned integers in their shortest form (RFC 8949, sections 3
 * and 4.2.1). ledger/peers/peer_frames.py defines the frame. */

#include "native.h"

enum { ARRAY = 0x80, DIRECT_MAX = 23 /* the largest value or length stored in the first byte */ };
enum { HEADER_BYTES_MAX = 1024, APPEND_TAG = 7, ACCEPTED_TAG = 8, ACCEPTED_FIELDS = 3 };
enum { TERM, PREV_INDEX, PREV_TERM, COMMIT, ROUND, COUNT, APPEND_FIELDS };

static char *put_integer(char *to, uint64_t value) {
    if (value <= DIRECT_MAX)
        return put_number(to, value, 1);
    int power = (value > UINT8_MAX) + (value > UINT16_MAX) + (value > UINT32_MAX);
    return put_number(put_number(to, DIRECT_MAX + 1 + power, 1), value, 1 << power);
}

static bool take_integer(Span *rest, uint64_t *value) {
    if (!rest->size || (*value = get_number(rest->at, 1)) > DIRECT_MAX + 4)
        return false;
    int more = *value > DIRECT_MAX ? 1 << (*value - DIRECT_MAX - 1) : 0;
    if (rest->size <= more)
        return false;
    if (more)
        *value = get_number(rest->at + 1, more);
    *rest = (Span){rest->at + 1 + more, rest->size - 1 - more};
    char shortest[9];
    return *value <= INT64_MAX && put_integer(shortest, *value) - shortest == 1 + more;
}

PyObject *encode_integers(PyObject *, PyObject *arguments) {
    PyObject *values;
    int body_size;
    if (!PyArg_ParseTuple(arguments, "Oi", &values, &body_size))
        return NULL;
    if (!PyList_Check(values) || PyList_Size(values) > DIRECT_MAX)
        return result_of(DECLINED, NULL);
    char frame[8 + 1 + 9 * DIRECT_MAX], *header = frame + 8;
    char *to = put_number(header, ARRAY + PyList_Size(values), 1);
    for (Py_ssize_t i = 0; i < PyList_Size(values); i++) {
        PyObject *item = PyList_GetItem(values, i);
        int overflow;
        long long value =
            PyLong_CheckExact(item) ? PyLong_AsLongLongAndOverflow(item, &overflow) : -1;
        if (value < 0)
            return result_of(DECLINED, NULL);
        to = put_integer(to, value);
    }
    put_number(put_number(frame, 4 + (to - header) + body_size, 4), to - header, 4);
    return PyBytes_FromStringAndSize(frame, to - frame);
}

/* Decode a header that consists of a tag and `count` integers. */
static bool read_header(Span rest, int tag, int count, uint64_t *values) {
    if (rest.size < 2 || (uint8_t)rest.at[0] != ARRAY + 1 + count || rest.at[1] != tag)
        return false;
    rest = (Span){rest.at + 2, rest.size - 2};
    for (int i = 0; i < count; i++)
        if (!take_integer(&rest, &values[i]))
            return false;
    return !rest.size;
}

PyObject *decode_raft_message(PyObject *, PyObject *arguments) {
    Span header;
    PyObject *body, *append_type, *accepted_type, *entry_type, *crc32c;
    if (!PyArg_ParseTuple(arguments, "y#S(OOOO)", &header.at, &header.size, &body, &append_type,
                          &accepted_type, &entry_type, &crc32c))
        return NULL;
    uint64_t values[APPEND_FIELDS];
    if (!PyBytes_Size(body) && read_header(header, ACCEPTED_TAG, ACCEPTED_FIELDS, values))
        return PyObject_CallFunction(accepted_type, "KKK", values[0], values[1], values[2]);
    if (!read_header(header, APPEND_TAG, APPEND_FIELDS, values))
        return result_of(DECLINED, NULL);
    PyObject *entries = split_entries(body, values[PREV_INDEX], values[PREV_TERM], entry_type, crc32c);
    if (!entries)
        return NULL;
    if (entries == Py_None || (uint64_t)PyTuple_Size(entries) != values[COUNT])
        return result_of(DECLINED, entries);
    return PyObject_CallFunction(append_type, "KKKNKK", values[TERM], values[PREV_INDEX],
                                 values[PREV_TERM], entries, values[COMMIT], values[ROUND]);
}

/* Return the size of the first frame in `rest`, or 0 if it is incomplete or invalid. */
static Py_ssize_t size_of_frame(Span rest, Py_ssize_t limit) {
    if (rest.size < 8)
        return 0;
    int64_t total = get_number(rest.at, 4), header_size = get_number(rest.at + 4, 4);
    bool is_valid = total <= limit && header_size <= total - 4 && header_size <= HEADER_BYTES_MAX;
    return is_valid && total <= rest.size - 4 ? 4 + total : 0;
}

PyObject *split_peer_frames(PyObject *, PyObject *arguments) {
    Py_buffer buffer;
    Py_ssize_t limit, at = 0, size;
    if (!PyArg_ParseTuple(arguments, "y*n", &buffer, &limit))
        return NULL;
    const char *data = buffer.buf;
    while ((size = size_of_frame((Span){data + at, buffer.len - at}, limit)))
        at += size;
    PyObject *frames = at == buffer.len ? PyList_New(0) : result_of(DECLINED, NULL);
    for (at = 0; frames && frames != Py_None && at < buffer.len; at += size) {
        Py_ssize_t header_size = get_number(data + at + 4, 4);
        size = 4 + get_number(data + at, 4);
        if (!append_new(frames, Py_BuildValue("y#y#", data + at + 8, header_size,
                                              data + at + 8 + header_size, size - 8 - header_size)))
            Py_CLEAR(frames);
    }
    PyBuffer_Release(&buffer);
    return frames;
}
