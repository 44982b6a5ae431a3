/* The command `PutMessages`: encoding it, applying it, and indexing its messages.
 * broker/state/put_messages.py has the layout. */

#include "native.h"

enum { TAG = 1, VERSION = 1, HEAD_BYTES = 16, QUEUE_BYTES = 5, ROW_BYTES = 14 };
enum { TARGETS_MAX = 1024 }; /* twice the messages that a leader gathers for an entry */

/* -- encoding --------------------------------------------------------------------------------- */

typedef struct {
    Span topic, record;
    int queue_id;
    long long tags_code;
    Py_ssize_t queue_number;
    bool first_of_queue;
} Message;

/* `numbers` maps (topic, queue id) to the number of the queue in the command's table. */
static Outcome unpack_message(PyObject *tuple, PyObject *numbers, Message *message) {
    if (!PyArg_ParseTuple(tuple, "s#iLy#", &message->topic.at, &message->topic.size,
                          &message->queue_id, &message->tags_code, &message->record.at,
                          &message->record.size)) {
        PyErr_Clear();
        return DECLINED;
    }
    if (message->topic.size > UINT8_MAX || message->record.size > INT32_MAX)
        return DECLINED;
    PyObject *key = PyTuple_GetSlice(tuple, 0, 2);
    if (!key)
        return FAILED;
    PyObject *number = PyDict_GetItem(numbers, key);
    Outcome outcome = DONE;
    message->first_of_queue = !number;
    message->queue_number = number ? PyLong_AsSsize_t(number) : PyDict_Size(numbers);
    if (!number) {
        number = PyLong_FromSsize_t(message->queue_number);
        outcome = number && PyDict_SetItem(numbers, key, number) == 0 ? DONE : FAILED;
        Py_XDECREF(number);
    }
    Py_DECREF(key);
    return outcome;
}

static PyObject *join(long long stamped_ms, const Message *first, const Message *end) {
    Py_ssize_t size = HEAD_BYTES, queues = 0;
    for (const Message *m = first; m < end; m++) {
        queues += m->first_of_queue;
        size += (m->first_of_queue ? QUEUE_BYTES + m->topic.size : 0) + ROW_BYTES + m->record.size;
    }
    PyObject *payload = PyBytes_FromStringAndSize(NULL, size);
    if (!payload)
        return NULL;
    char *to = put_number(put_number(PyBytes_AsString(payload), TAG, 1), VERSION, 1);
    to = put_number(put_number(put_number(to, stamped_ms, 8), queues, 2), end - first, 4);
    for (const Message *m = first; m < end; m++)
        if (m->first_of_queue)
            to = put_span(put_number(put_number(to, m->queue_id, 4), m->topic.size, 1), m->topic);
    for (const Message *m = first; m < end; m++) {
        to = put_number(put_number(to, m->queue_number, 2), m->record.size, 4);
        to = put_number(to, m->tags_code, 8);
    }
    for (const Message *m = first; m < end; m++)
        to = put_span(to, m->record);
    return payload;
}

PyObject *encode_put_messages(PyObject *Py_UNUSED(module), PyObject *arguments) {
    long long stamped_ms;
    PyObject *tuples;
    if (!PyArg_ParseTuple(arguments, "LO", &stamped_ms, &tuples))
        return NULL;
    if (!PyList_Check(tuples) || PyList_Size(tuples) > UINT16_MAX)
        return result_of(DECLINED, NULL);
    Py_ssize_t count = PyList_Size(tuples);
    Message *messages = PyMem_New(Message, count);
    PyObject *numbers = messages ? PyDict_New() : PyErr_NoMemory();
    Outcome outcome = numbers ? DONE : FAILED;
    for (Py_ssize_t i = 0; outcome == DONE && i < count; i++)
        outcome = unpack_message(PyList_GetItem(tuples, i), numbers, &messages[i]);
    PyObject *payload = outcome == DONE ? join(stamped_ms, messages, messages + count) : NULL;
    Py_XDECREF(numbers);
    PyMem_Free(messages);
    return result_of(outcome, payload);
}

/* -- applying --------------------------------------------------------------------------------- */

/* Attributes of `TopicConfig`, `Queue`, `ConsumeQueue` and `IndexMessages`. Python caches the
 * look-up of interned names only. */
static struct {
    PyObject *read_queues, *write_queues, *next_offset, *last_stored_ms, *tail;
    PyObject *topic, *queue_id, *first_offset, *units;
} names;

#define INTERN(name) (names.name = PyUnicode_InternFromString(#name))

bool intern_queue_attributes(void) {
    return INTERN(read_queues) && INTERN(write_queues) && INTERN(next_offset) &&
           INTERN(last_stored_ms) && INTERN(tail) && INTERN(topic) && INTERN(queue_id) &&
           INTERN(first_offset) && INTERN(units);
}

/* Negative unless the attribute is an integer from 0 to POSITION_MAX. */
static long long get_integer(PyObject *object, PyObject *name) {
    PyObject *attribute = PyObject_GetAttr(object, name);
    long long value = attribute ? PyLong_AsLongLong(attribute) : -1;
    Py_XDECREF(attribute);
    if (value == -1)
        PyErr_Clear();
    return value <= POSITION_MAX ? value : -1;
}

static bool set_integer(PyObject *object, PyObject *name, long long value) {
    PyObject *attribute = PyLong_FromLongLong(value);
    bool set = attribute && PyObject_SetAttr(object, name, attribute) == 0;
    Py_XDECREF(attribute);
    return set;
}

/* `queues[topic][queue_id]`, borrowed; NULL if there is none. */
static PyObject *find_queue(PyObject *queues, PyObject *topic, PyObject *queue_id) {
    PyObject *of_topic = PyDict_GetItem(queues, topic);
    return of_topic ? PyDict_GetItem(of_topic, queue_id) : NULL;
}

/* A queue in the command's table. */
typedef struct {
    PyObject *topic, *queue_id, *queue; /* owned */
    Py_ssize_t messages;
    long long next_offset;
    char *next_unit;
} Target;

typedef struct {
    PyObject *configs, *queues, *effect;
    Span declined_topic;
    Span rest; /* of the payload, which may come from another member; at last, the records */
    Span rows;
    long long stamped_ms, end_position;
    Py_ssize_t message_count, target_count;
    Target *targets;
} Put;

/* The next `size` bytes; NULL if the payload ends before. */
static const char *take(Put *put, Py_ssize_t size) {
    if (size > put->rest.size)
        return NULL;
    put->rest = (Span){put->rest.at + size, put->rest.size - size};
    return put->rest.at - size;
}

static Outcome read_head(Put *put) {
    const char *head = take(put, HEAD_BYTES);
    if (!head || head[0] != TAG || head[1] != VERSION || get_number(head + 12, 4) > UINT16_MAX)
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
    const char *head = take(put, QUEUE_BYTES);
    if (!head)
        return DECLINED;
    int32_t queue_id = (int32_t)get_number(head, 4);
    Span topic = {take(put, (uint8_t)head[4]), (uint8_t)head[4]};
    if (!topic.at || queue_id < 0 || equals(topic, put->declined_topic))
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
        (queue_id >= get_integer(config, names.write_queues) &&
         queue_id >= get_integer(config, names.read_queues)))
        return DECLINED;
    target->next_offset = get_integer(target->queue, names.next_offset);
    return target->next_offset < 0 ? DECLINED : DONE;
}

static Outcome read_rows(Put *put) {
    Py_ssize_t size = put->message_count * ROW_BYTES;
    put->rows = (Span){take(put, size), size};
    if (!put->rows.at)
        return DECLINED;
    long long record_bytes = 0;
    for (const char *row = put->rows.at; row < put->rows.at + size; row += ROW_BYTES) {
        Py_ssize_t number = get_number(row, 2);
        if (number >= put->target_count)
            return DECLINED;
        put->targets[number].messages++;
        record_bytes += get_number(row + 2, 4);
    }
    return record_bytes == put->rest.size ? DONE : DECLINED;
}

/* Declines a queue that gets no message, or is in the table twice. An entry has some hundred queues
 * at most, so comparing all pairs is cheap. */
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

/* The effect of a queue, with units that `assign_offsets` fills. */
static PyObject *new_effect(const Put *put, Target *target) {
    PyObject *units = PyBytes_FromStringAndSize(NULL, target->messages * UNIT_BYTES);
    if (!units)
        return NULL;
    target->next_unit = PyBytes_AsString(units);
    return PyObject_CallFunction(put->effect, "OOLN", target->topic, target->queue_id,
                                 target->next_offset, units);
}

/* Moves the end of each queue, and returns the effects. */
static PyObject *advance_queues(const Put *put) {
    PyObject *stamp = PyLong_FromLongLong(put->stamped_ms);
    PyObject *effects = stamp ? PyList_New(0) : NULL;
    for (Target *t = put->targets; effects && t < put->targets + put->target_count; t++)
        if (!append_new(effects, new_effect(put, t)) ||
            !set_integer(t->queue, names.next_offset, t->next_offset + t->messages) ||
            PyObject_SetAttr(t->queue, names.last_stored_ms, stamp) != 0)
            Py_CLEAR(effects);
    Py_XDECREF(stamp);
    return effects;
}

/* Writes the units, and returns the replies. */
static PyObject *assign_offsets(const Put *put) {
    PyObject *replies = PyList_New(0);
    long long position = put->end_position - put->rest.size;
    const char *end = put->rows.at + put->rows.size;
    for (const char *row = put->rows.at; replies && row < end; row += ROW_BYTES) {
        Target *t = &put->targets[get_number(row, 2)];
        Span size_and_tags_code = {row + 2, ROW_BYTES - 2};
        t->next_unit = put_span(put_number(t->next_unit, position, 8), size_and_tags_code);
        if (!append_new(replies, Py_BuildValue("LL", t->next_offset++, position)))
            Py_CLEAR(replies);
        position += get_number(row + 2, 4);
    }
    return replies;
}

/* Reads and checks the whole command; changes no queue. */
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

PyObject *apply_put_messages(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Put put = {0};
    Py_buffer payload;
    long long position;
    if (!PyArg_ParseTuple(arguments, "y*LO!O!s#O", &payload, &position, &PyDict_Type, &put.configs,
                          &PyDict_Type, &put.queues, &put.declined_topic.at,
                          &put.declined_topic.size, &put.effect))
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

/* -- indexing --------------------------------------------------------------------------------- */

typedef struct {
    PyObject *queues;
    Py_ssize_t full_bytes, added_bytes;
} Tails;

static Outcome extend_tail(Tails *tails, PyObject *tail, PyObject *units) {
    if (!PyByteArray_Check(tail) || !PyBytes_Check(units))
        return DECLINED;
    Py_ssize_t had = PyByteArray_Size(tail), size = PyBytes_Size(units);
    if (!had || had + size >= tails->full_bytes)
        return DECLINED;
    if (PyByteArray_Resize(tail, had + size) != 0)
        return FAILED;
    memcpy(PyByteArray_AsString(tail) + had, PyBytes_AsString(units), size);
    tails->added_bytes += size;
    return DONE;
}

static Outcome append_to_queue(Tails *tails, PyObject *queue, PyObject *effect) {
    long long offset = get_integer(effect, names.first_offset);
    if (offset < 0 || offset != get_integer(queue, names.next_offset))
        return DECLINED;
    PyObject *tail = PyObject_GetAttr(queue, names.tail);
    PyObject *units = tail ? PyObject_GetAttr(effect, names.units) : NULL;
    Outcome outcome = units ? extend_tail(tails, tail, units) : FAILED;
    if (outcome == DONE &&
        !set_integer(queue, names.next_offset, offset + PyBytes_Size(units) / UNIT_BYTES))
        outcome = FAILED;
    Py_XDECREF(units);
    Py_XDECREF(tail);
    return outcome;
}

static Outcome append_effect(Tails *tails, PyObject *effect) {
    PyObject *topic = PyObject_GetAttr(effect, names.topic);
    PyObject *queue_id = topic ? PyObject_GetAttr(effect, names.queue_id) : NULL;
    PyObject *queue = queue_id ? find_queue(tails->queues, topic, queue_id) : NULL;
    Outcome outcome = queue ? append_to_queue(tails, queue, effect) : queue_id ? DECLINED : FAILED;
    Py_XDECREF(queue_id);
    Py_XDECREF(topic);
    return outcome;
}

PyObject *append_units(PyObject *Py_UNUSED(module), PyObject *arguments) {
    PyObject *effects;
    Tails tails = {0};
    if (!PyArg_ParseTuple(arguments, "OO!n", &effects, &PyDict_Type, &tails.queues,
                          &tails.full_bytes))
        return NULL;
    Py_ssize_t count = PySequence_Size(effects);
    PyObject *declined = count < 0 ? NULL : PyList_New(0);
    for (Py_ssize_t i = 0; declined && i < count; i++) {
        PyObject *effect = PySequence_GetItem(effects, i);
        Outcome outcome = effect ? append_effect(&tails, effect) : FAILED;
        if (outcome == FAILED || (outcome == DECLINED && PyList_Append(declined, effect) != 0))
            Py_CLEAR(declined);
        Py_XDECREF(effect);
    }
    return Py_BuildValue("Nn", declined, tails.added_bytes);
}
