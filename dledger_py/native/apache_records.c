/* Surveys and copies the ordinary records of Apache's commit log (see migration/offline/). The
 * Python code handles the first record of each queue and every record that is declined here. */

#include "native.h"

enum { ENTRY_HEADER_BYTES = 48, ENTRY_MAGIC = 1, PLAIN = -1 }; /* commit_log.py */
enum { ENTRY_SIZE_AT = 4, ENTRY_INDEX_AT = 8, ENTRY_TERM_AT = 16, ENTRY_POSITION_AT = 24 };
enum { ENTRY_BODY_SIZE_AT = 44, OFFSETS_BYTES = 16, INNER_BATCH_BITS = 0xC0 };
enum { NEXT_OFFSET, CHECKSUM, SIZE_BYTES, LAST_POSITION, LAST_STORED_MS, COUNTERS };

constexpr long long OFFSET_MAX = 1LL << 56; /* survey.py */

/* The position of a reader in a `commit_log.Span`. */
typedef struct {
    Py_buffer buffer;
    Py_ssize_t at, stop, count, last_at;
    long long position, index, term;
} Reader;

typedef struct {
    Record record;
    Span raw;
    Py_ssize_t header_bytes;
} Next;

static bool open_reader(PyObject *span, Reader *reader) {
    *reader = (Reader){};
    if (!PyArg_ParseTuple(span, "w*nnLLL", &reader->buffer, &reader->at, &reader->stop,
                          &reader->position, &reader->index, &reader->term))
        return false;
    if (reader->at < 0 || reader->stop < 0 || reader->stop > reader->buffer.len ||
        reader->position < 0 || reader->position > POSITION_MAX || reader->index > POSITION_MAX)
        reader->stop = reader->at;
    return true;
}

static PyObject *close_reader(Reader *reader, Outcome outcome) {
    PyBuffer_Release(&reader->buffer);
    return outcome == FAILED ? NULL
                             : Py_BuildValue("nnn", reader->at, reader->count, reader->last_at);
}

static bool continues_log(const Reader *reader, const char *header, Py_ssize_t record_bytes) {
    return get_number(header, 4) == ENTRY_MAGIC &&
           get_number(header + ENTRY_SIZE_AT, 4) == (uint64_t)ENTRY_HEADER_BYTES + record_bytes &&
           get_number(header + ENTRY_INDEX_AT, 8) == (uint64_t)reader->index + reader->count + 1 &&
           get_number(header + ENTRY_TERM_AT, 8) == (uint64_t)reader->term &&
           get_number(header + ENTRY_POSITION_AT, 8) == (uint64_t)reader->position &&
           get_number(header + ENTRY_BODY_SIZE_AT, 4) == (uint64_t)record_bytes;
}

/* Decode the next record without advancing. Return false unless it can be stored as it is. */
static bool peek(const Reader *reader, PyObject *special_words, Next *next) {
    next->header_bytes = reader->term == PLAIN ? 0 : ENTRY_HEADER_BYTES;
    if (reader->stop <= reader->at || reader->stop - reader->at < next->header_bytes)
        return false;
    const char *header = (const char *)reader->buffer.buf + reader->at;
    const char *at = header + next->header_bytes;
    Span rest = {at, reader->stop - reader->at - next->header_bytes};
    const Record *record = &next->record;
    if (!take_record(&rest, &next->record))
        return false;
    next->raw = (Span){at, rest.at - at};
    if (reader->term == PLAIN ? get_number(at + POSITION_AT, 8) != (uint64_t)reader->position
                              : !continues_log(reader, header, next->raw.size))
        return false;
    /* A rollback also has the bit of TRANSACTION_PREPARED. */
    return !(record->sys_flag & (TRANSACTION_PREPARED | INNER_BATCH_BITS)) && record->topic.size &&
           !memchr(record->topic.at, 0, record->topic.size) &&
           !(record->properties.size && !rest.at[-1]) &&
           !contains_any(record->properties, special_words);
}

static void advance(Reader *reader, const Next *next) {
    reader->last_at = reader->at + next->header_bytes;
    reader->at += next->header_bytes + next->raw.size;
    reader->position += next->header_bytes + next->raw.size;
    reader->count++;
}

/* Look up the record's queue by `conversion.queue_key`. The result is a borrowed reference. */
static Outcome find_by_queue(PyObject *table, const Record *record, PyObject **value) {
    char text[4 + UINT8_MAX];
    char *end = put_span(put_number(text, record->queue_id, 4), record->topic);
    PyObject *key = PyBytes_FromStringAndSize(text, end - text);
    if (!key)
        return FAILED;
    *value = PyDict_GetItem(table, key);
    Py_DECREF(key);
    return *value ? DONE : DECLINED;
}

/* Update the counters of the record's queue, like `Survey._add_to_queue`. This clears the record's
 * offset fields in the buffer. */
static Outcome count_record(const Reader *reader, const Next *next, PyObject *table) {
    PyObject *array;
    Py_buffer view;
    Outcome outcome = find_by_queue(table, &next->record, &array);
    if (outcome != DONE || get_number(next->raw.at + PREPARED_OFFSET_AT, 8))
        return outcome == FAILED ? FAILED : DECLINED;
    if (PyObject_GetBuffer(array, &view, PyBUF_WRITABLE) < 0)
        return FAILED;
    int64_t counters[COUNTERS];
    uint64_t offset = get_number(next->raw.at + QUEUE_OFFSET_AT, 8);
    outcome = DECLINED;
    if (view.len == sizeof(counters) && offset <= (uint64_t)OFFSET_MAX) {
        memcpy(counters, view.buf, sizeof(counters));
        if ((uint64_t)counters[NEXT_OFFSET] == offset && counters[SIZE_BYTES] < POSITION_MAX) {
            memset((char *)next->raw.at + QUEUE_OFFSET_AT, 0, OFFSETS_BYTES);
            counters[NEXT_OFFSET]++;
            counters[CHECKSUM] = continue_crc32(next->raw, (uint32_t)counters[CHECKSUM]);
            counters[SIZE_BYTES] += next->raw.size;
            counters[LAST_POSITION] = reader->position + next->header_bytes;
            counters[LAST_STORED_MS] = next->record.stored_ms;
            outcome = counters[CHECKSUM] < 0 ? FAILED : DONE;
            memcpy(view.buf, counters, sizeof(counters));
        }
    }
    PyBuffer_Release(&view);
    return outcome;
}

PyObject *survey_apache_records(PyObject *, PyObject *arguments) {
    PyObject *span, *table, *special_words;
    Reader reader;
    if (!PyArg_ParseTuple(arguments, "O!OO!", &PyTuple_Type, &span, &table, &PyTuple_Type,
                          &special_words) ||
        !open_reader(span, &reader))
        return NULL;
    Outcome outcome = table == Py_None || PyDict_Check(table) ? DONE : DECLINED;
    Next next;
    while (outcome == DONE && peek(&reader, special_words, &next)) {
        int64_t crc = body_crc(next.record.body);
        outcome = crc < 0 ? FAILED : crc == next.record.body_crc ? DONE : DECLINED;
        if (outcome == DONE && table != Py_None)
            outcome = count_record(&reader, &next, table);
        if (outcome == DONE)
            advance(&reader, &next);
    }
    return close_reader(&reader, outcome);
}

/* Append a message, like `conversion.convert`. */
static Outcome copy_record(const Next *next, PyObject *topics, PyObject *messages) {
    PyObject *topic;
    int tags_code;
    Outcome outcome = find_by_queue(topics, &next->record, &topic);
    if (outcome != DONE || !find_tags_code(next->record.properties, &tags_code))
        return outcome == FAILED ? FAILED : DECLINED;
    PyObject *copy = PyBytes_FromStringAndSize(next->raw.at, next->raw.size);
    if (!copy)
        return FAILED;
    memset(PyBytes_AsString(copy) + QUEUE_OFFSET_AT, 0, OFFSETS_BYTES);
    PyObject *message = Py_BuildValue("OLiN", topic, next->record.queue_id, tags_code, copy);
    return append_new(messages, message) ? DONE : FAILED;
}

PyObject *copy_apache_records(PyObject *, PyObject *arguments) {
    PyObject *span, *topics, *special_words, *messages;
    Py_ssize_t bytes_max;
    long long first_ms, last_ms;
    Reader reader;
    if (!PyArg_ParseTuple(arguments, "O!O!O!O!nLL", &PyTuple_Type, &span, &PyDict_Type, &topics,
                          &PyTuple_Type, &special_words, &PyList_Type, &messages, &bytes_max,
                          &first_ms, &last_ms) ||
        !open_reader(span, &reader))
        return NULL;
    Outcome outcome = DONE;
    Next next;
    while (outcome == DONE && peek(&reader, special_words, &next) && next.raw.size <= bytes_max &&
           next.record.stored_ms >= first_ms && next.record.stored_ms <= last_ms) {
        bytes_max -= next.raw.size;
        outcome = copy_record(&next, topics, messages);
        if (outcome == DONE)
            advance(&reader, &next);
    }
    return close_reader(&reader, outcome);
}
