/* Applies `PutMessages` by validating the whole command and then assigning each message an
 * offset. */

#include "native.h"

enum { TARGETS_MAX = 1024 }; /* twice the number of messages that a leader batches per entry */

/* A queue in the command's table. */
typedef struct {
    PyObject *topic, *queue_id, *queue; /* owned */
    Py_ssize_t messages;
    long long next_offset;
    char *next_unit;
} Target;

typedef struct {
    PyObject *configs, *queues, *effect;
    Span rest; /* The unread payload, which ends with the records. It may come from a peer. */
    Span rows;
    long long stamped_ms, end_position;
    Py_ssize_t message_count, target_count;
    Target *targets;
} Put;

/* Consume the next `size` bytes. Return NULL if the payload is too short. */
static const char *take(Put *put, Py_ssize_t size) {
    if (size > put->rest.size)
        return NULL;
    put->rest = (Span){put->rest.at + size, put->rest.size - size};
    return put->rest.at - size;
}

static Outcome read_head(Put *put) {
    const char *head = take(put, PUT_HEAD_BYTES);
    if (!head || head[0] != PUT_TAG || head[1] != PUT_VERSION ||
        get_number(head + 12, 4) > UINT16_MAX)
        return DECLINED;
    if (!(put->targets = PyMem_Calloc(get_number(head + 10, 2), sizeof(Target)))) {
        PyErr_NoMemory();
        return FAILED;
    }
    put->stamped_ms = (long long)get_number(head + 2, 8);
    put->target_count = get_number(head + 10, 2);
    put->message_count = get_number(head + 12, 4);
    return DONE;
}

static Outcome read_target(Put *put, Target *target) {
    const char *head = take(put, PUT_QUEUE_BYTES);
    if (!head)
        return DECLINED;
    int32_t queue_id = (int32_t)get_number(head, 4);
    Span topic = {take(put, (uint8_t)head[4]), (uint8_t)head[4]};
    if (!topic.at || queue_id < 0)
        return DECLINED;
    if (!(target->topic = PyUnicode_FromStringAndSize(topic.at, topic.size))) {
        PyErr_Clear();
        return DECLINED;
    }
    if (!(target->queue_id = PyLong_FromLong(queue_id)))
        return FAILED;
    PyObject *config = PyDict_GetItem(put->configs, target->topic);
    target->queue = Py_XNewRef(find_queue(put->queues, target->topic, target->queue_id));
    if (!config || !target->queue ||
        (queue_id >= get_int_attr(config, attributes.write_queues) &&
         queue_id >= get_int_attr(config, attributes.read_queues)))
        return DECLINED;
    target->next_offset = get_int_attr(target->queue, attributes.next_offset);
    return target->next_offset < 0 ? DECLINED : DONE;
}

static Outcome read_rows(Put *put) {
    Py_ssize_t size = put->message_count * PUT_ROW_BYTES;
    put->rows = (Span){take(put, size), size};
    if (!put->rows.at)
        return DECLINED;
    long long record_bytes = 0;
    for (const char *row = put->rows.at; row < put->rows.at + size; row += PUT_ROW_BYTES) {
        Py_ssize_t number = get_number(row, 2);
        if (number >= put->target_count)
            return DECLINED;
        put->targets[number].messages++;
        record_bytes += get_number(row + 2, 4);
    }
    return record_bytes == put->rest.size ? DONE : DECLINED;
}

/* Decline the command if a queue receives no messages or appears in the table twice. An entry has
 * at most a few hundred queues, so comparing all pairs is cheap. */
static Outcome check_targets(const Put *put) {
    if (put->target_count > TARGETS_MAX)
        return DECLINED;
    for (const Target *t = put->targets; t < put->targets + put->target_count; t++) {
        if (!t->messages)
            return DECLINED;
        for (const Target *earlier = put->targets; earlier < t; earlier++)
            if (earlier->queue == t->queue)
                return DECLINED;
    }
    return DONE;
}

/* Create the effect for a queue. `assign_offsets` fills in its units later. */
static PyObject *new_effect(const Put *put, Target *target) {
    PyObject *units = PyBytes_FromStringAndSize(NULL, target->messages * UNIT_BYTES);
    if (!units)
        return NULL;
    target->next_unit = PyBytes_AsString(units);
    return PyObject_CallFunction(put->effect, "OOLN", target->topic, target->queue_id,
                                 target->next_offset, units);
}

/* Advance the end of each queue, and return the effects. */
static PyObject *advance_queues(const Put *put) {
    PyObject *stamp = PyLong_FromLongLong(put->stamped_ms);
    PyObject *effects = stamp ? PyList_New(0) : NULL;
    for (Target *t = put->targets; effects && t < put->targets + put->target_count; t++)
        if (!append_new(effects, new_effect(put, t)) ||
            !set_int_attr(t->queue, attributes.next_offset, t->next_offset + t->messages) ||
            PyObject_SetAttr(t->queue, attributes.last_stored_ms, stamp) != 0)
            Py_CLEAR(effects);
    Py_XDECREF(stamp);
    return effects;
}

/* Write the units, and return the replies. */
static PyObject *assign_offsets(const Put *put) {
    PyObject *replies = PyList_New(0);
    long long position = put->end_position - put->rest.size;
    const char *end = put->rows.at + put->rows.size;
    for (const char *row = put->rows.at; replies && row < end; row += PUT_ROW_BYTES) {
        Target *t = &put->targets[get_number(row, 2)];
        Span size_and_tags_code = {row + 2, PUT_ROW_BYTES - 2};
        t->next_unit = put_span(put_number(t->next_unit, position, 8), size_and_tags_code);
        if (!append_new(replies, Py_BuildValue("LL", t->next_offset++, position)))
            Py_CLEAR(replies);
        position += get_number(row + 2, 4);
    }
    return replies;
}

/* Read and validate the whole command without changing any queue. */
static Outcome read_put(Put *put, Span payload, long long position) {
    if (position < 0 || position > POSITION_MAX || payload.size > INT32_MAX)
        return DECLINED;
    put->rest = payload;
    put->end_position = position + payload.size;
    Outcome outcome = read_head(put);
    for (Py_ssize_t i = 0; outcome == DONE && i < put->target_count; i++)
        outcome = read_target(put, &put->targets[i]);
    if (outcome == DONE)
        outcome = read_rows(put);
    return outcome == DONE ? check_targets(put) : outcome;
}

PyObject *apply_put_messages(PyObject *, PyObject *arguments) {
    Put put = {};
    Py_buffer payload;
    long long position;
    if (!PyArg_ParseTuple(arguments, "y*LO!O!O", &payload, &position, &PyDict_Type, &put.configs,
                          &PyDict_Type, &put.queues, &put.effect))
        return NULL;
    Outcome outcome = read_put(&put, (Span){payload.buf, payload.len}, position);
    PyObject *effects = outcome == DONE ? advance_queues(&put) : NULL;
    PyObject *result =
        effects ? Py_BuildValue("NNn", assign_offsets(&put), effects, put.rest.size) : NULL;
    for (Py_ssize_t i = 0; i < put.target_count; i++) {
        Py_XDECREF(put.targets[i].topic);
        Py_XDECREF(put.targets[i].queue_id);
        Py_XDECREF(put.targets[i].queue);
    }
    PyMem_Free(put.targets);
    PyBuffer_Release(&payload);
    return result_of(outcome, result);
}
