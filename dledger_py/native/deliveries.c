/* Copies the records of delayed messages that are due, like `deliveries.MoveBuilder.add`. It
 * declines every record that has to be dropped or unpacked, or that has an unusual layout. */

#include "native.h"

#include <stdio.h>

enum { PROPERTIES_BYTES = 4096, TIMES_BYTES = 96 }; /* on the stack */
enum { DIGITS_MAX = 18 /* the most digits that always fit in 63 bits */ };

typedef struct {
    long long now_ms;
    PyObject *slow_words, *find_destination, *find_deletion, *is_recalled, *queue_for_time;
    PyObject *messages, *times;
    Py_ssize_t rescheduled;
    /* `destination` is the result of `find_destination` for `topic`. It owns `topic_name`. */
    PyObject *destination, *topic_name;
    Span topic;
    long long queues, first_position, lane;
    /* The last topic that a retry came from, and the result of `find_deletion` for it. */
    Span retried_topic;
    long long retried_first_position;
    uint64_t prepared_offset; /* of the current record; a retry stores its origin's digest there */
} Copier;

/* Parse a decimal number. An empty value yields -1. */
static bool find_number(Span properties, Span key, long long *value) {
    Span text;
    if (!find_property(properties, key, &text) || text.size > DIGITS_MAX)
        return false;
    *value = text.size ? 0 : -1;
    for (Py_ssize_t i = 0; i < text.size; i++) {
        if (text.at[i] < '0' || text.at[i] > '9')
            return false;
        *value = 10 * *value + (text.at[i] - '0');
    }
    return true;
}

static Outcome look_up_destination(Copier *copier, Span topic) {
    if (copier->destination && equals(topic, copier->topic))
        return DONE;
    Py_XDECREF(copier->destination);
    copier->topic = topic;
    copier->destination =
        PyObject_CallFunction(copier->find_destination, "s#", topic.at, topic.size);
    if (copier->destination == Py_None)
        return DECLINED;
    if (!copier->destination ||
        !PyArg_ParseTuple(copier->destination, "ULLL", &copier->topic_name, &copier->queues,
                          &copier->first_position, &copier->lane))
        return FAILED;
    return copier->queues > 0 ? DONE : DECLINED;
}

/* Decline a record whose destination, or whose original topic, was deleted after it was stored. */
static Outcome check_is_not_deleted(Copier *copier, Span properties, long long position) {
    Span topic;
    if (position < copier->first_position ||
        !find_property(properties, LITERAL("RETRY_TOPIC\1"), &topic))
        return DECLINED;
    if (topic.size && !equals(topic, copier->retried_topic)) {
        PyObject *found = PyObject_CallFunction(copier->find_deletion, "s#", topic.at, topic.size);
        if (!found)
            return FAILED;
        copier->retried_topic = topic;
        copier->retried_first_position = PyLong_AsLongLong(found);
        Py_DECREF(found);
        if (PyErr_Occurred())
            return FAILED;
    }
    return topic.size && position < copier->retried_first_position ? DECLINED : DONE;
}

static Outcome check_is_not_recalled(Copier *copier, Span properties, long long deliver_ms) {
    Span id;
    if (!find_property(properties, LITERAL("UNIQ_KEY\1"), &id))
        return DECLINED;
    PyObject *recalled = PyObject_CallFunction(copier->is_recalled, "Os#L", copier->topic_name,
                                               id.at, id.size, deliver_ms);
    Outcome outcome = !recalled ? FAILED : recalled == Py_False ? DONE : DECLINED;
    Py_XDECREF(recalled);
    return outcome;
}

static Outcome add_copy(Copier *copier, Record *record, PyObject *topic_name, long long code) {
    if (!(record->topic.at = PyUnicode_AsUTF8AndSize(topic_name, &record->topic.size)))
        return FAILED;
    record->stored_ms = copier->now_ms;
    PyObject *copy = encode_record(record);
    if (copy)
        put_number(PyBytes_AsString(copy) + PREPARED_OFFSET_AT, copier->prepared_offset, 8);
    PyObject *message = Py_BuildValue("OLLN", topic_name, record->queue_id, code, copy);
    return append_new(copier->messages, message) ? DONE : FAILED;
}

/* Copy a message to the delay queue for its remaining delay. */
static Outcome reschedule(Copier *copier, Record *record, long long deliver_ms) {
    PyObject *topic_name;
    PyObject *queue = PyObject_CallFunction(copier->queue_for_time, "LLL", deliver_ms,
                                            copier->now_ms, copier->lane);
    long long due_ms;
    Outcome outcome =
        queue && PyArg_ParseTuple(queue, "ULL", &topic_name, &record->queue_id, &due_ms)
            ? add_copy(copier, record, topic_name, due_ms)
            : FAILED;
    Py_XDECREF(queue);
    copier->rescheduled++;
    return outcome;
}

/* Copy a message to its destination topic. `deliver_ms` is negative for a delay level. */
static Outcome deliver(Copier *copier, Record record, long long deliver_ms) {
    char properties[PROPERTIES_BYTES + TIMES_BYTES];
    int tags_code;
    if (record.properties.size > PROPERTIES_BYTES || !find_tags_code(record.properties, &tags_code))
        return DECLINED;
    if (deliver_ms >= 0) {
        char *end = put_span(properties, record.properties); /* They contain at least the time. */
        if (end[-1] != '\2')
            *end++ = '\2';
        end += snprintf(end, TIMES_BYTES - 1, "TIMER_ENQUEUE_MS\1%lld\2TIMER_DEQUEUE_MS\1%lld\2",
                        record.stored_ms, copier->now_ms);
        record.properties = (Span){properties, end - properties};
        if (!append_new(copier->times, PyLong_FromLongLong(deliver_ms)))
            return FAILED;
    }
    return add_copy(copier, &record, copier->topic_name, tags_code);
}

static Outcome copy_next_record(Copier *copier, Span *rest) {
    Record record;
    Span topic;
    long long queue_id, deliver_ms;
    const char *start = rest->at;
    if (!take_record(rest, &record) || contains_any(record.properties, copier->slow_words) ||
        !find_property(record.properties, LITERAL("REAL_TOPIC\1"), &topic) ||
        topic.size > TOPIC_BYTES_MAX ||
        !find_number(record.properties, LITERAL("REAL_QID\1"), &queue_id) || queue_id < 0 ||
        !find_number(record.properties, LITERAL("TIMER_OUT_MS\1"), &deliver_ms))
        return DECLINED;
    copier->prepared_offset = get_number(start + PREPARED_OFFSET_AT, 8);
    long long position = (long long)get_number(start + POSITION_AT, 8);
    Outcome outcome = look_up_destination(copier, topic);
    if (outcome == DONE)
        outcome = check_is_not_deleted(copier, record.properties, position);
    if (outcome == DONE && deliver_ms >= 0)
        outcome = check_is_not_recalled(copier, record.properties, deliver_ms);
    if (outcome != DONE)
        return outcome;
    if (deliver_ms >= 0 && deliver_ms > copier->now_ms)
        return reschedule(copier, &record, deliver_ms);
    record.queue_id = queue_id % copier->queues;
    return deliver(copier, record, deliver_ms);
}

PyObject *copy_due_records(PyObject *, PyObject *arguments) {
    Copier c = {};
    Py_buffer records;
    if (!PyArg_ParseTuple(arguments, "y*L(O!OOOO)O!O!", &records, &c.now_ms, &PyTuple_Type,
                          &c.slow_words, &c.find_destination, &c.find_deletion, &c.is_recalled,
                          &c.queue_for_time, &PyList_Type, &c.messages, &PyList_Type, &c.times))
        return NULL;
    Span rest = {records.buf, records.len};
    Py_ssize_t used = 0;
    Outcome outcome = DONE;
    while (rest.size && (outcome = copy_next_record(&c, &rest)) == DONE)
        used = records.len - rest.size;
    Py_XDECREF(c.destination);
    PyBuffer_Release(&records);
    return outcome == FAILED ? NULL : Py_BuildValue("nn", used, c.rescheduled);
}
