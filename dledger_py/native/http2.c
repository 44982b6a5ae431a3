/* Splits the HTTP/2 frames of gRPC calls and decodes their header blocks (RFC 9113 and RFC 7541).
 *
 * The input is untrusted network data. Each `take` function stays within the bounds of `rest`, and
 * advances `rest` past the bytes that it has read. */

#include "native.h"

enum { DATA = 0, HEADERS = 1, END_HEADERS = 0x4, PADDED = 0x8, HAS_PRIORITY = 0x20 };
enum { HEAD_BYTES = 9, PRIORITY_BYTES = 5, PAYLOAD_BYTES_MAX = 16384 }; /* grpc/frames.py */
enum { STATIC_FIELDS = 61, FIELD_BYTES = 32, HEADER_BYTES_MAX = 64 << 10 };
enum { CODE_BITS_MAX = 15, ADDED_MAX = 64, TEXT_BYTES_MAX = 2048 }; /* Larger ones are declined. */

PyObject *split_call_frames(PyObject *, PyObject *arguments) {
    Span data;
    Py_ssize_t position, frames_max;
    if (!PyArg_ParseTuple(arguments, "y#nn", &data.at, &data.size, &position, &frames_max))
        return NULL;
    PyObject *frames = PyList_New(0);
    for (; frames && frames_max > 0 && position >= 0 && data.size - position >= HEAD_BYTES;
         frames_max--) {
        const char *head = data.at + position;
        Py_ssize_t length = get_number(head, 3), skipped = 0;
        int kind = (uint8_t)head[3], flags = (uint8_t)head[4];
        int stream_id = get_number(head + 5, 4) & INT32_MAX;
        if (kind == HEADERS && flags & HAS_PRIORITY)
            skipped = PRIORITY_BYTES;
        if (!(kind == DATA || (kind == HEADERS && flags & END_HEADERS)) || flags & PADDED ||
            !stream_id || length < skipped || length > PAYLOAD_BYTES_MAX ||
            length > data.size - position - HEAD_BYTES)
            break;
        if (!append_new(frames, Py_BuildValue("iiiy#", kind, flags, stream_id,
                                              head + HEAD_BYTES + skipped, length - skipped)))
            Py_CLEAR(frames);
        position += HEAD_BYTES + length;
    }
    return frames ? Py_BuildValue("Nn", frames, position) : NULL;
}

/* The changes to the dynamic table are kept here until the whole block has been accepted. */
typedef struct {
    PyObject *table;            /* `HeaderDecoder._table` */
    PyObject *added[ADDED_MAX]; /* owned fields, the oldest first */
    Py_ssize_t added_count;
    Py_ssize_t dynamic_count; /* the dynamic fields, old or added, that have not been evicted */
    Py_ssize_t bytes, bytes_max;
    Span code; /* `_HUFFMAN_CODE` */
} Decoder;

/* Return a borrowed (name, value, size) tuple, or NULL if the index is invalid. */
static PyObject *field_at(const Decoder *decoder, Py_ssize_t index) {
    if (index < 1 || index > STATIC_FIELDS + decoder->dynamic_count)
        return NULL;
    Py_ssize_t age = index - STATIC_FIELDS - 1;
    if (age >= 0 && age < decoder->added_count)
        return decoder->added[decoder->added_count - 1 - age];
    Py_ssize_t newer = age < 0 ? 0 : decoder->added_count; /* These are not in the list yet. */
    PyObject *field = PyList_GetItem(decoder->table, index - 1 - newer);
    return field && PyTuple_Check(field) && PyTuple_Size(field) == 3 ? field : NULL;
}

static Py_ssize_t size_of(PyObject *field) { return PyLong_AsSsize_t(PyTuple_GetItem(field, 2)); }

static bool take_integer(Span *rest, int mask, Py_ssize_t *value) {
    if (!rest->size)
        return false;
    rest->size--;
    *value = *rest->at++ & mask;
    if (*value < mask)
        return true;
    for (int shift = 0; shift <= 14 && rest->size; shift += 7) {
        uint8_t byte = *rest->at++;
        rest->size--;
        *value += (byte & 0x7F) << shift;
        if (byte < 0x80)
            return true;
    }
    return false;
}

/* Decode a canonical Huffman code into `to`. Return the size of the text, or -1 to decline. */
static Py_ssize_t inflate(Span encoded, Span code, char *to) {
    Py_ssize_t size = 0;
    /* `first` is the first code that has `bits` bits, and `symbol` is its place in `code`. */
    int value = 0, bits = 0, first = 0, symbol = CODE_BITS_MAX;
    for (Py_ssize_t i = 0; i < 8 * encoded.size; i++) {
        if (bits == CODE_BITS_MAX)
            return -1;
        int count = (uint8_t)code.at[bits++];
        value = value << 1 | ((uint8_t)encoded.at[i >> 3] >> (7 - (i & 7)) & 1);
        if (value - first < count) {
            symbol += value - first;
            if (size == TEXT_BYTES_MAX || symbol < 0 || symbol >= code.size)
                return -1;
            to[size++] = code.at[symbol];
            value = bits = first = 0;
            symbol = CODE_BITS_MAX;
        } else {
            symbol += count;
            first = (first + count) << 1;
        }
    }
    return bits < 8 && value == (1 << bits) - 1 ? size : -1; /* The padding consists of 1-bits. */
}

/* Read a string. The result points into the block or into `buffer`. */
static bool take_text(Span *rest, Span code, char *buffer, Span *text) {
    bool is_coded = rest->size && *rest->at & 0x80;
    Py_ssize_t length;
    if (!take_integer(rest, 0x7F, &length) || length > rest->size)
        return false;
    *text = (Span){rest->at, length};
    rest->at += length;
    rest->size -= length;
    if (is_coded)
        *text = (Span){buffer, inflate(*text, code, buffer)};
    return text->size >= 0;
}

/* Read a literal field, and return a new reference to it, or NULL. */
static PyObject *take_literal(Span *rest, const Decoder *decoder, int mask) {
    char buffer[TEXT_BYTES_MAX];
    Span text;
    Py_ssize_t index;
    PyObject *name = NULL, *named;
    if (!take_integer(rest, mask, &index))
        return NULL;
    if (index && (named = field_at(decoder, index)))
        name = Py_NewRef(PyTuple_GetItem(named, 0));
    else if (!index && take_text(rest, decoder->code, buffer, &text))
        name = PyUnicode_DecodeLatin1(text.at, text.size, NULL);
    if (!name || !take_text(rest, decoder->code, buffer, &text)) {
        Py_XDECREF(name);
        return NULL;
    }
    Py_ssize_t size = FIELD_BYTES + PyUnicode_GetLength(name) + text.size;
    return Py_BuildValue("NNn", name, PyUnicode_DecodeUTF8(text.at, text.size, "replace"), size);
}

static bool add_field(Decoder *decoder, PyObject *field) {
    if (decoder->added_count == ADDED_MAX)
        return false;
    decoder->added[decoder->added_count++] = Py_NewRef(field);
    decoder->dynamic_count++;
    decoder->bytes += size_of(field);
    while (decoder->bytes > decoder->bytes_max) {
        PyObject *oldest = field_at(decoder, STATIC_FIELDS + decoder->dynamic_count);
        if (!oldest || !decoder->dynamic_count)
            return false;
        decoder->bytes -= size_of(oldest);
        decoder->dynamic_count--;
    }
    return true;
}

/* Read a field into `headers`. An update of the table size is declined. */
static bool take_field(Span *rest, Decoder *decoder, PyObject *headers, Py_ssize_t *total) {
    uint8_t first_byte = *rest->at;
    bool is_added = (first_byte & 0xC0) == 0x40;
    Py_ssize_t index;
    PyObject *field = NULL;
    if (first_byte & 0x80)
        field = take_integer(rest, 0x7F, &index) ? Py_XNewRef(field_at(decoder, index)) : NULL;
    else if ((first_byte & 0xE0) != 0x20)
        field = take_literal(rest, decoder, is_added ? 0x3F : 0x0F);
    bool accepted =
        field && (*total += size_of(field)) <= HEADER_BYTES_MAX &&
        (!is_added || add_field(decoder, field)) &&
        PyDict_SetItem(headers, PyTuple_GetItem(field, 0), PyTuple_GetItem(field, 1)) == 0;
    Py_XDECREF(field);
    return accepted;
}

static bool update_table(const Decoder *decoder) {
    for (Py_ssize_t i = 0; i < decoder->added_count; i++)
        if (PyList_Insert(decoder->table, STATIC_FIELDS, decoder->added[i]) < 0)
            return false;
    Py_ssize_t end = STATIC_FIELDS + decoder->dynamic_count;
    return PyList_SetSlice(decoder->table, end, PY_SSIZE_T_MAX, NULL) == 0;
}

PyObject *decode_headers(PyObject *, PyObject *arguments) {
    Decoder decoder = {};
    Span rest;
    if (!PyArg_ParseTuple(arguments, "y#O!nny#", &rest.at, &rest.size, &PyList_Type, &decoder.table,
                          &decoder.bytes, &decoder.bytes_max, &decoder.code.at, &decoder.code.size))
        return NULL;
    decoder.dynamic_count = PyList_Size(decoder.table) - STATIC_FIELDS;
    PyObject *headers = PyDict_New();
    Py_ssize_t total = 0;
    bool accepted = headers && decoder.dynamic_count >= 0 && decoder.code.size >= CODE_BITS_MAX;
    while (accepted && rest.size)
        accepted = take_field(&rest, &decoder, headers, &total);
    accepted = accepted && !PyErr_Occurred() && update_table(&decoder);
    for (Py_ssize_t i = 0; i < decoder.added_count; i++)
        Py_DECREF(decoder.added[i]);
    if (accepted)
        return Py_BuildValue("Nnn", headers, total, decoder.bytes);
    return result_of(PyErr_Occurred() ? FAILED : DECLINED, headers);
}
