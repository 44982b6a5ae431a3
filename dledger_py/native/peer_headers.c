/* Encodes and decodes the header of a Raft message, which is a short CBOR array of unsigned
 * integers in their shortest form (RFC 8949, sections 3 and 4.2.1). ledger/peer_frames.py defines
 * the frame. */

#include "native.h"

enum { ARRAY = 0x80, DIRECT_MAX = 23 /* the largest value or length stored in the first byte */ };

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

PyObject *encode_integers(PyObject *Py_UNUSED(module), PyObject *arguments) {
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

PyObject *decode_integers(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Span header;
    if (!PyArg_ParseTuple(arguments, "y#", &header.at, &header.size))
        return NULL;
    int count = header.size ? (uint8_t)*header.at - ARRAY : 0;
    if (count < 1 || count > DIRECT_MAX)
        return result_of(DECLINED, NULL);
    Span rest = {header.at + 1, header.size - 1};
    PyObject *values = PyList_New(0);
    if (!values)
        return NULL;
    while (count--) {
        uint64_t value;
        if (!take_integer(&rest, &value))
            return result_of(DECLINED, values);
        if (!append_new(values, PyLong_FromUnsignedLongLong(value)))
            return result_of(FAILED, values);
    }
    return result_of(rest.size ? DECLINED : DONE, values);
}
