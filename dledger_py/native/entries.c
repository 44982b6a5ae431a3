/* Verifies log entries, both when a follower receives them and whenever the log is read.
 * storage/formats.py defines the layout, and reports the error for the entry at which this code
 * stops. */

#include "native.h"

enum { HEADER_BYTES = 40, ENTRY_CRC_AT = 36, MAGIC = 0xD1ED };
enum { KIND_MAX = 2, PAYLOAD_MAX = 32 << 20 };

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

static Outcome check_crc(PyObject *crc32c, Span entry) {
    int64_t crc = checksum(crc32c, (Span){entry.at, ENTRY_CRC_AT}, 0);
    if (crc >= 0)
        crc = checksum(crc32c, (Span){entry.at + HEADER_BYTES, entry.size - HEADER_BYTES}, crc);
    if (crc < 0)
        return FAILED;
    return (uint64_t)crc == get_number(entry.at + ENTRY_CRC_AT, 4) ? DONE : DECLINED;
}

PyObject *walk_entries(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer buffer;
    Py_ssize_t at;
    End end;
    PyObject *entries, *crc32c;
    if (!PyArg_ParseTuple(arguments, "y*nKKKKO!O", &buffer, &at, &end.index, &end.term,
                          &end.position, &end.crc, &PyList_Type, &entries, &crc32c))
        return NULL;
    while (at >= 0 && at < buffer.len) {
        const char *entry = (char *)buffer.buf + at;
        Py_ssize_t size = size_of_next((Span){entry, buffer.len - at}, &end);
        if (!size || check_crc(crc32c, (Span){entry, size}) != DONE)
            break;
        end = (End){end.index + 1, get_number(entry + 16, 8), end.position + size,
                    get_number(entry + ENTRY_CRC_AT, 4)};
        if (!append_new(entries,
                        Py_BuildValue("KKinn", end.index, end.term, entry[2], at, at + size)))
            break;
        at += size;
    }
    PyBuffer_Release(&buffer);
    if (PyErr_Occurred())
        return NULL;
    return Py_BuildValue("nKKKK", at, end.index, end.term, end.position, end.crc);
}
