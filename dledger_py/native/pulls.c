/* Builds the body of a pull response by planning which ranges of the log to read and extracting
 * their records. Units and records come from disk, so they may be corrupt. */

#include "native.h"

typedef struct {
    long long number, position, size;
} Wanted;

/* Read the unit at the next index from the iterator. */
static Outcome next_unit(Span units, PyObject *numbers, Wanted *wanted) {
    PyObject *item = PyIter_Next(numbers);
    long long number = item ? PyLong_AsLongLong(item) : -1;
    Py_XDECREF(item);
    if (number < 0 || number >= units.size / UNIT_BYTES)
        return PyErr_Occurred() ? FAILED : DECLINED;
    const char *unit = units.at + number * UNIT_BYTES;
    *wanted = (Wanted){number, (long long)get_number(unit, 8), get_number(unit + 8, 4)};
    bool is_plausible = wanted->position >= 0 && wanted->position <= POSITION_MAX &&
                        wanted->size >= RECORD_OVERHEAD && wanted->size <= INT32_MAX;
    return is_plausible ? DONE : DECLINED;
}

/* Read the units at these indexes. The caller must free `*all`, whatever the outcome. */
static Outcome read_units(Span units, PyObject *numbers, Wanted **all, Py_ssize_t *count) {
    *all = NULL;
    if ((*count = PySequence_Size(numbers)) < 0)
        return FAILED;
    *all = PyMem_New(Wanted, *count);
    PyObject *iterator = *all ? PyObject_GetIter(numbers) : PyErr_NoMemory();
    Outcome outcome = iterator ? DONE : FAILED;
    for (Py_ssize_t i = 0; outcome == DONE && i < *count; i++)
        outcome = next_unit(units, iterator, *all + i);
    Py_XDECREF(iterator);
    return outcome;
}

static long long end_of(Wanted wanted) { return wanted.position + wanted.size; }

/* Return how many messages fit the limits. The first message is always included. */
static Py_ssize_t count_within(const Wanted *all, Py_ssize_t count, long long messages_max,
                               long long bytes_max) {
    long long total = 0;
    for (Py_ssize_t i = 0; i < count; i++) {
        total += all[i].size;
        if (i && (total > bytes_max || i >= messages_max))
            return i;
    }
    return count;
}

PyObject *plan_reads(PyObject *, PyObject *arguments) {
    Span units;
    PyObject *chosen, *runs = NULL;
    long long messages_max, bytes_max, gap_max, read_max;
    if (!PyArg_ParseTuple(arguments, "y#OLLLL", &units.at, &units.size, &chosen, &messages_max,
                          &bytes_max, &gap_max, &read_max))
        return NULL;
    Wanted *all;
    Py_ssize_t count;
    Outcome outcome = read_units(units, chosen, &all, &count);
    if (outcome == DONE) {
        count = count_within(all, count, messages_max, bytes_max);
        outcome = (runs = PyList_New(0)) ? DONE : FAILED;
    }
    for (Py_ssize_t first = 0, stop; outcome == DONE && first < count; first = stop) {
        long long start = all[first].position;
        for (stop = first + 1; stop < count; stop++) {
            long long gap = all[stop].position - end_of(all[stop - 1]);
            if (gap < 0 || gap > gap_max || end_of(all[stop]) - start > read_max)
                break;
        }
        PyObject *numbers = PySequence_GetSlice(chosen, first, stop);
        if (!append_new(runs, Py_BuildValue("LLN", start, end_of(all[stop - 1]) - start, numbers)))
            outcome = FAILED;
    }
    PyMem_Free(all);
    return result_of(outcome, runs);
}

/* Check a record like `is_intact`. It must have IPv4 hosts and at least RECORD_OVERHEAD bytes. */
static Outcome check_record(Span record) {
    int64_t body_size = get_number(record.at + RECORD_HEAD_BYTES - 4, 4);
    if ((int64_t)get_number(record.at, 4) != record.size ||
        get_number(record.at + SYS_FLAG_AT, 4) & IPV6_BITS ||
        RECORD_HEAD_BYTES + body_size > record.size)
        return DECLINED;
    int64_t crc = body_crc((Span){record.at + RECORD_HEAD_BYTES, body_size});
    return crc < 0 ? FAILED : crc == (int64_t)get_number(record.at + CRC_AT, 4) ? DONE : DECLINED;
}

/* Decline a run unless its records are inside the buffer, in order, and intact. */
static Outcome check_run(Span buffer, const Wanted *all, Py_ssize_t count) {
    Outcome outcome = DONE;
    for (Py_ssize_t i = 0; outcome == DONE && i < count; i++) {
        long long at = all[i].position - all[0].position;
        if ((i && all[i].position < end_of(all[i - 1])) || at + all[i].size > buffer.size)
            return DECLINED;
        outcome = check_record((Span){buffer.at + at, all[i].size});
    }
    return outcome;
}

PyObject *extract_records(PyObject *, PyObject *arguments) {
    Py_buffer buffer;
    Span units;
    PyObject *numbers;
    Py_ssize_t run_at, total, count;
    unsigned long long first_offset;
    if (!PyArg_ParseTuple(arguments, "w*nny#OK", &buffer, &run_at, &total, &units.at, &units.size,
                          &numbers, &first_offset))
        return NULL;
    Wanted *all;
    Outcome outcome = read_units(units, numbers, &all, &count);
    if (outcome == DONE && (total < 0 || total > run_at || run_at > buffer.len))
        outcome = DECLINED;
    if (outcome == DONE) /* Check first, so that a declined buffer is unchanged. */
        outcome = check_run((Span){(char *)buffer.buf + run_at, buffer.len - run_at}, all, count);
    for (Py_ssize_t i = 0; outcome == DONE && i < count; total += all[i++].size) {
        char *from = (char *)buffer.buf + run_at + (all[i].position - all[0].position);
        char *to = (char *)buffer.buf + total;
        if (to != from)
            memmove(to, from, all[i].size);
        to = put_number(to + QUEUE_OFFSET_AT, first_offset + all[i].number, 8);
        put_number(to, all[i].position, 8);
    }
    PyMem_Free(all);
    PyBuffer_Release(&buffer);
    return outcome == DONE ? PyLong_FromSsize_t(total) : result_of(outcome, NULL);
}

/* Check whether the value is in the set. A run of equal values needs only one lookup. */
static int is_listed(Span value, PyObject *values, Span *listed) {
    if (listed->at && equals(value, *listed))
        return 1;
    PyObject *bytes = PyBytes_FromStringAndSize(value.at, value.size);
    int found = bytes ? PySet_Contains(values, bytes) : -1;
    Py_XDECREF(bytes);
    *listed = value;
    return found;
}

/* The log's own checksums cover the properties, so the CRCs of the bodies are not checked. */
PyObject *count_leading(PyObject *, PyObject *arguments) {
    Py_buffer buffer;
    Span units, key, listed = {NULL, 0};
    PyObject *numbers, *values;
    if (!PyArg_ParseTuple(arguments, "y*y#Oy#O", &buffer, &units.at, &units.size, &numbers, &key.at,
                          &key.size, &values))
        return NULL;
    Wanted *all;
    Py_ssize_t count, leading = 0;
    Outcome outcome = read_units(units, numbers, &all, &count);
    for (; outcome == DONE && leading < count; leading++) {
        long long start = all[leading].position - all[0].position;
        if (!key.size || start < 0 || start + all[leading].size > buffer.len) {
            outcome = DECLINED;
            break;
        }
        Span rest = {(char *)buffer.buf + start, all[leading].size}, value;
        Record record;
        if (!take_record(&rest, &record) || rest.size ||
            !find_property(record.properties, key, &value)) {
            outcome = DECLINED;
            break;
        }
        int found = is_listed(value, values, &listed);
        if (found <= 0) {
            outcome = found ? FAILED : DONE;
            break;
        }
    }
    PyMem_Free(all);
    PyBuffer_Release(&buffer);
    return outcome == DONE ? PyLong_FromSsize_t(leading) : result_of(outcome, NULL);
}

/* Like `extract_records` for all units, but leave the buffer, which starts at `start`, intact. */
PyObject *copy_records(PyObject *, PyObject *arguments) {
    Py_buffer buffer;
    Span units;
    long long start;
    unsigned long long first_offset;
    if (!PyArg_ParseTuple(arguments, "y*Ly#K", &buffer, &start, &units.at, &units.size,
                          &first_offset))
        return NULL;
    PyObject *records = NULL;
    PyObject *numbers =
        PyObject_CallFunction((PyObject *)&PyRange_Type, "n", (Py_ssize_t)(units.size / UNIT_BYTES));
    Wanted *all = NULL;
    Py_ssize_t count = 0, total = 0;
    Outcome outcome = numbers ? read_units(units, numbers, &all, &count) : FAILED;
    if (outcome == DONE &&
        (!count || start < 0 || all[0].position < start || all[0].position - start > buffer.len))
        outcome = DECLINED;
    if (outcome == DONE) {
        Py_ssize_t skipped = all[0].position - start;
        outcome = check_run((Span){(char *)buffer.buf + skipped, buffer.len - skipped}, all, count);
    }
    for (Py_ssize_t i = 0; outcome == DONE && i < count; i++)
        total += all[i].size;
    if (outcome == DONE && !(records = PyBytes_FromStringAndSize(NULL, total)))
        outcome = FAILED;
    char *to = outcome == DONE ? PyBytes_AsString(records) : NULL;
    for (Py_ssize_t i = 0; to && i < count; to += all[i++].size) {
        memcpy(to, (char *)buffer.buf + (all[i].position - start), all[i].size);
        put_number(put_number(to + QUEUE_OFFSET_AT, first_offset + i, 8), all[i].position, 8);
    }
    PyMem_Free(all);
    Py_XDECREF(numbers);
    PyBuffer_Release(&buffer);
    return result_of(outcome, records);
}
