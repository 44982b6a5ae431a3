/* Encodes the `PutMessages` command. broker/state/put_messages.py defines the layout. */

#include "native.h"

typedef struct {
    Span topic, record;
    int queue_id;
    long long tags_code;
    Py_ssize_t queue_number;
    bool first_of_queue;
} Message;

/* `numbers` maps (topic, queue id) to the queue's index in the command's table. */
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
    Py_ssize_t size = PUT_HEAD_BYTES, queues = 0;
    for (const Message *m = first; m < end; m++) {
        queues += m->first_of_queue;
        size += m->first_of_queue ? PUT_QUEUE_BYTES + m->topic.size : 0;
        size += PUT_ROW_BYTES + m->record.size;
    }
    PyObject *payload = PyBytes_FromStringAndSize(NULL, size);
    if (!payload)
        return NULL;
    char *to = put_number(put_number(PyBytes_AsString(payload), PUT_TAG, 1), PUT_VERSION, 1);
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

PyObject *encode_put_messages(PyObject *, PyObject *arguments) {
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
