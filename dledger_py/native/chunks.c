/* Computes the columns of a chunk's index: store times and sorted key hashes. */

#include "native.h"

typedef struct {
    uint32_t crc_table[256];
    char *times, *keys; /* NULL in the first pass, which only counts */
    Py_ssize_t messages, key_count;
} Columns;

/* Keys are so short that a table is faster than a call to zlib-ng through Python. */
static void fill_crc_table(uint32_t *table) {
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int bit = 0; bit < 8; bit++)
            crc = crc >> 1 ^ (crc & 1 ? 0xEDB88320 : 0);
        table[byte] = crc;
    }
}

/* Return the text before the first separator, and advance past the separator. */
static Span take_until(Span *rest, char separator) {
    const char *stop = memchr(rest->at, separator, rest->size);
    Span piece = {rest->at, stop ? stop - rest->at : rest->size};
    Py_ssize_t taken = piece.size + (stop != NULL);
    *rest = (Span){rest->at + taken, rest->size - taken};
    return piece;
}

static void add_key(Columns *columns, Span key) {
    if (!key.size)
        return;
    if (columns->keys) {
        uint32_t crc = 0xFFFFFFFF;
        for (Py_ssize_t i = 0; i < key.size; i++)
            crc = crc >> 8 ^ columns->crc_table[(crc ^ (uint8_t)key.at[i]) & 0xFF];
        uint64_t entry = (uint64_t)~crc << 32 | (uint64_t)columns->messages;
        memcpy(columns->keys + 8 * columns->key_count, &entry, 8);
    }
    columns->key_count++;
}

static bool add_records(Columns *columns, Span rest) {
    for (columns->messages = columns->key_count = 0; rest.size; columns->messages++) {
        Record record;
        if (!take_record(&rest, &record))
            return false;
        if (columns->times)
            memcpy(columns->times + 8 * columns->messages, &record.stored_ms, 8);
        while (record.properties.size) {
            Span value = take_until(&record.properties, '\2'), name = take_until(&value, '\1');
            if (equals(name, LITERAL("UNIQ_KEY")))
                add_key(columns, value);
            else if (equals(name, LITERAL("KEYS")) || equals(name, LITERAL("RESEND_KEYS")))
                while (value.size)
                    add_key(columns, take_until(&value, ' '));
        }
    }
    return true;
}

PyObject *index_records(PyObject *, PyObject *arguments) {
    PyObject *bytes;
    if (!PyArg_ParseTuple(arguments, "S", &bytes))
        return NULL;
    Span records = {PyBytes_AsString(bytes), PyBytes_Size(bytes)};
    Columns columns = {};
    if (!add_records(&columns, records))
        Py_RETURN_NONE;
    PyObject *times = PyBytes_FromStringAndSize(NULL, 8 * columns.messages);
    PyObject *keys = times ? PyBytes_FromStringAndSize(NULL, 8 * columns.key_count) : NULL;
    if (!keys) {
        Py_XDECREF(times);
        return NULL;
    }
    columns.times = PyBytes_AsString(times);
    columns.keys = PyBytes_AsString(keys);
    fill_crc_table(columns.crc_table);
    add_records(&columns, records);
    return Py_BuildValue("NN", times, keys);
}

/* Sort by one byte at a time. After the eight passes, the result is in `numbers`. */
static void radix_sort(uint64_t *numbers, uint64_t *spare, size_t count) {
    for (int shift = 0; shift < 64; shift += 8) {
        size_t starts[257] = {};
        for (size_t i = 0; i < count; i++)
            starts[(numbers[i] >> shift & 0xFF) + 1]++;
        for (int byte = 0; byte < 256; byte++)
            starts[byte + 1] += starts[byte];
        for (size_t i = 0; i < count; i++)
            spare[starts[numbers[i] >> shift & 0xFF]++] = numbers[i];
        uint64_t *sorted = spare;
        spare = numbers;
        numbers = sorted;
    }
}

PyObject *sort_numbers(PyObject *, PyObject *arguments) {
    PyObject *bytes;
    if (!PyArg_ParseTuple(arguments, "S", &bytes))
        return NULL;
    size_t size = PyBytes_Size(bytes);
    if (size % 8)
        return PyErr_Format(PyExc_ValueError, "got %zu bytes, expected a multiple of 8", size);
    uint64_t *numbers = PyMem_Malloc(2 * size);
    if (!numbers)
        return PyErr_NoMemory();
    memcpy(numbers, PyBytes_AsString(bytes), size);
    PyThreadState *thread = PyEval_SaveThread();
    radix_sort(numbers, numbers + size / 8, size / 8);
    PyEval_RestoreThread(thread);
    PyObject *sorted = PyBytes_FromStringAndSize((char *)numbers, size);
    PyMem_Free(numbers);
    return sorted;
}
