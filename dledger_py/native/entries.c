/* Encodes log entries, and verifies them when a follower receives them or the log is read.
 * storage/formats.py defines the layout, and reports the error for the entry at which this code
 * stops. */

#include "native.h"

enum { HEADER_BYTES = 40, ENTRY_CRC_AT = 36, MAGIC = 0xD1ED };
enum { KIND_CONFIG = 2, KIND_MAX = 2, PAYLOAD_MAX = 32 << 20 };

/* The C equivalent of `formats.End`. */
typedef struct {
    unsigned long long index, term, position, crc;
} End;

/* Return the size of the first entry in `rest`, or 0 if it is incomplete or does not follow
 * `end`. */
static Py_ssize_t size_of_next(Span rest, const End *end) {
    if (rest.size < HEADER_BYTES || end->index > POSITION_MAX || end->position > POSITION_MAX)
        return 0;
    const char *at = rest.at;
    int64_t length = get_number(at + 4, 4);
    bool known = get_number(at, 2) == MAGIC && get_number(at + 2, 1) <= KIND_MAX && at[3] == 0;
    bool whole = length <= PAYLOAD_MAX && HEADER_BYTES + length <= rest.size;
    bool continues = get_number(at + 8, 8) == end->index + 1 &&
                     get_number(at + 16, 8) >= end->term &&
                     get_number(at + 24, 8) == end->position && get_number(at + 32, 4) == end->crc;
    return known && whole && continues ? HEADER_BYTES + length : 0;
}

/* Return the CRC that the entry must have, or -1 if an exception was raised. */
static int64_t entry_crc(PyObject *crc32c, Span entry) {
    int64_t crc = checksum(crc32c, (Span){entry.at, ENTRY_CRC_AT}, 0);
    Span payload = {entry.at + HEADER_BYTES, entry.size - HEADER_BYTES};
    return crc < 0 ? crc : checksum(crc32c, payload, crc);
}

static End end_after(Span entry, const End *before) {
    return (End){before->index + 1, get_number(entry.at + 16, 8), before->position + entry.size,
                 get_number(entry.at + ENTRY_CRC_AT, 4)};
}

/* Verify the first entry in `rest` and advance `end` past it. Return the entry's size, or 0 if it
 * is not intact or an exception was raised. */
static Py_ssize_t verify_next(Span rest, End *end, PyObject *crc32c) {
    Span entry = {rest.at, size_of_next(rest, end)};
    if (!entry.size || entry_crc(crc32c, entry) != (int64_t)get_number(rest.at + ENTRY_CRC_AT, 4))
        return 0;
    *end = end_after(entry, end);
    return entry.size;
}

PyObject *walk_entries(PyObject *, PyObject *arguments) {
    Py_buffer buffer;
    Py_ssize_t at;
    End end;
    PyObject *entries, *crc32c;
    if (!PyArg_ParseTuple(arguments, "y*nKKKKO!O", &buffer, &at, &end.index, &end.term,
                          &end.position, &end.crc, &PyList_Type, &entries, &crc32c))
        return NULL;
    while (at >= 0 && at < buffer.len) {
        const char *entry = (char *)buffer.buf + at;
        Py_ssize_t size = verify_next((Span){entry, buffer.len - at}, &end, crc32c);
        if (!size || !append_new(entries, Py_BuildValue("KKinn", end.index, end.term, entry[2], at,
                                                        at + size)))
            break;
        at += size;
    }
    PyBuffer_Release(&buffer);
    if (PyErr_Occurred())
        return NULL;
    return Py_BuildValue("nKKKK", at, end.index, end.term, end.position, end.crc);
}

/* Return the verified entries of an append as a tuple, or None if any of them is not intact. */
PyObject *split_entries(PyObject *body, uint64_t index, uint64_t term, PyObject *entry_type,
                        PyObject *crc32c) {
    Span all = {PyBytes_AsString(body), PyBytes_Size(body)};
    if (all.size < HEADER_BYTES)
        return all.size ? result_of(DECLINED, NULL) : PyTuple_New(0);
    End end = {index, term, get_number(all.at + 24, 8), get_number(all.at + 32, 4)};
    PyObject *view = PyMemoryView_FromObject(body), *entries = view ? PyList_New(0) : NULL;
    Py_ssize_t at = 0, size;
    while (entries && (size = verify_next((Span){all.at + at, all.size - at}, &end, crc32c))) {
        PyObject *payload = PySequence_GetSlice(view, at + HEADER_BYTES, at + size);
        if (!payload || !append_new(entries, PyObject_CallFunction(entry_type, "KKiN", end.index,
                                                                   end.term, all.at[at + 2], payload)))
            break;
        at += size;
    }
    Outcome outcome = PyErr_Occurred() ? FAILED : at == all.size ? DONE : DECLINED;
    PyObject *result = outcome == DONE ? PyList_AsTuple(entries) : NULL;
    Py_XDECREF(entries);
    Py_XDECREF(view);
    return result_of(outcome, result);
}

/* Read a `formats.End`. Decline numbers that are out of range. */
static Outcome read_end(PyObject *object, End *end) {
    PyObject *names[] = {attributes.index, attributes.term, attributes.position, attributes.crc};
    long long values[4];
    for (int i = 0; i < 4; i++)
        if ((values[i] = get_int_attr(object, names[i])) < 0)
            return DECLINED;
    *end = (End){values[0], values[1], values[2], values[3]};
    return end->crc <= UINT32_MAX ? DONE : DECLINED;
}

/* Write the entry that follows `end`, and advance `end` past it. */
static Outcome put_entry(char *to, PyObject *entry, Span payload, End *end, PyObject *crc32c) {
    long long index = get_int_attr(entry, attributes.index);
    long long term = get_int_attr(entry, attributes.term);
    long long kind = get_int_attr(entry, attributes.kind);
    if (index != (long long)end->index + 1 || term < (long long)end->term || kind < 0 ||
        kind > KIND_MAX)
        return DECLINED;
    char *at = put_number(put_number(put_number(to, MAGIC, 2), kind, 1), 0, 1);
    at = put_number(put_number(put_number(at, payload.size, 4), index, 8), term, 8);
    put_number(put_number(at, end->position, 8), end->crc, 4);
    put_span(to + HEADER_BYTES, payload);
    int64_t crc = entry_crc(crc32c, (Span){to, HEADER_BYTES + payload.size});
    if (crc < 0)
        return FAILED;
    put_number(to + ENTRY_CRC_AT, crc, 4);
    *end = (End){index, term, end->position + HEADER_BYTES + payload.size, crc};
    return DONE;
}

/* Append the payloads of the entries to `payloads`, and add the entries' sizes to `size`. */
static Outcome collect_payloads(PyObject *entries, PyObject *payloads, Py_ssize_t *size) {
    for (Py_ssize_t i = 0; i < PyTuple_Size(entries); i++) {
        PyObject *payload = PyObject_GetAttr(PyTuple_GetItem(entries, i), attributes.payload);
        if (!append_new(payloads, payload))
            return FAILED;
        if (!PyBytes_Check(payload) || PyBytes_Size(payload) > PAYLOAD_MAX)
            return DECLINED;
        *size += HEADER_BYTES + PyBytes_Size(payload);
    }
    return DONE;
}

PyObject *encode_entries(PyObject *, PyObject *arguments) {
    PyObject *before, *entries, *crc32c, *data = NULL;
    if (!PyArg_ParseTuple(arguments, "OOO", &before, &entries, &crc32c))
        return NULL;
    End end;
    if (!PyTuple_Check(entries) || read_end(before, &end) != DONE)
        return result_of(DECLINED, NULL);
    Py_ssize_t size = 0, at = 0;
    PyObject *payloads = PyList_New(0);
    Outcome outcome = payloads ? collect_payloads(entries, payloads, &size) : FAILED;
    if (outcome == DONE && !(data = PyBytes_FromStringAndSize(NULL, size)))
        outcome = FAILED;
    for (Py_ssize_t i = 0; outcome == DONE && at < size; i++) {
        PyObject *bytes = PyList_GetItem(payloads, i);
        Span payload = {PyBytes_AsString(bytes), PyBytes_Size(bytes)};
        outcome = put_entry(PyBytes_AsString(data) + at, PyTuple_GetItem(entries, i), payload, &end,
                            crc32c);
        at += HEADER_BYTES + payload.size;
    }
    Py_XDECREF(payloads);
    return result_of(outcome, data);
}

PyObject *describe_entries(PyObject *, PyObject *arguments) {
    PyObject *before, *data, *batch_type;
    if (!PyArg_ParseTuple(arguments, "OOO", &before, &data, &batch_type))
        return NULL;
    End end;
    if (!PyBytes_Check(data) || PyBytes_Size(data) < HEADER_BYTES || read_end(before, &end) != DONE)
        return result_of(DECLINED, NULL);
    Span all = {PyBytes_AsString(data), PyBytes_Size(data)};
    unsigned long long first_index = end.index + 1, term = get_number(all.at + 16, 8);
    PyObject *starts = PyList_New(0);
    for (Py_ssize_t at = 0, size; starts && at < all.size; at += size) {
        const char *entry = all.at + at;
        size = size_of_next((Span){entry, all.size - at}, &end);
        if (!size || entry[2] == KIND_CONFIG || get_number(entry + 16, 8) != term)
            return result_of(DECLINED, starts);
        if (!append_new(starts, PyLong_FromSsize_t(at)))
            return result_of(FAILED, starts);
        end = end_after((Span){entry, size}, &end);
    }
    PyObject *offsets = starts ? PyList_AsTuple(starts) : NULL;
    Py_XDECREF(starts);
    PyObject *after = offsets ? PyObject_CallFunction((PyObject *)Py_TYPE(before), "KKKK", end.index,
                                                      end.term, end.position, end.crc)
                              : NULL;
    if (!after)
        return result_of(FAILED, offsets);
    return PyObject_CallFunction(batch_type, "ONON((KK))()", before, after, data, offsets,
                                 first_index, term);
}
