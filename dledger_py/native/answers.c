/* Renders the responses to the fast-path sends of one entry. Consecutive responses to the same
 * connection are joined, and consecutive messages for the same topic are counted together. The
 * entry is declined if any of its messages was rejected. */

#include "native.h"

enum {
    TEMPLATE_PARTS = 6, /* the text around position, queue id, offset, unique id and opaque */
    NUMBERS_BYTES_MAX = 8 + 16 + 3 * 20, /* the frame's two lengths and the four numbers */
    HOST_DIGITS = 16,                    /* An id is these plus 16 digits of log position. */
};

/* A `FastSend` and its reply. */
typedef struct {
    PyObject *connection, *replies;
    PyObject *topic; /* the name of the topic that stores the messages */
    long long opaque, queue_id, offset, position;
    Py_ssize_t place, messages, request_bytes, body_bytes;
    Span unique_id; /* followed by the recall handle's field, if there is one */
} Send;

/* Unpack the reply for the message at index `number` of the send. */
static Outcome unpack_reply(const Send *send, Py_ssize_t number, long long *offset,
                            long long *position) {
    PyObject *reply = PyList_GetItem(send->replies, send->place + number);
    if (reply && !PyTuple_CheckExact(reply))
        return DECLINED;
    return reply && PyArg_ParseTuple(reply, "LL", offset, position) ? DONE : FAILED;
}

static Outcome unpack_send(PyObject *tuple, PyObject *replies, Send *send) {
    PyObject *config;
    if (!PyArg_ParseTuple(tuple, "nnOLnOLs#nO", &send->place, &send->messages, &send->connection,
                          &send->opaque, &send->request_bytes, &config, &send->queue_id,
                          &send->unique_id.at, &send->unique_id.size, &send->body_bytes,
                          &send->topic))
        return FAILED;
    send->replies = replies;
    Outcome outcome = send->messages > 0 ? DONE : DECLINED;
    for (Py_ssize_t i = send->messages - 1; outcome == DONE && i >= 0; i--) /* End on the first. */
        outcome = unpack_reply(send, i, &send->offset, &send->position);
    return outcome;
}

static char *put_hexadecimal(char *to, uint64_t value) {
    for (int shift = 60; shift >= 0; shift -= 4)
        *to++ = "0123456789ABCDEF"[value >> shift & 15];
    return to;
}

static char *put_answer(char *frame, const Send *send, const Span *template) {
    char *header = frame + 8, *to = header;
    to = put_hexadecimal(put_span(to, template[0]), send->position);
    Span host = {template[0].at + template[0].size - HOST_DIGITS, HOST_DIGITS};
    for (Py_ssize_t i = 1; i < send->messages; i++) {
        long long offset, position = 0;
        unpack_reply(send, i, &offset, &position); /* `unpack_send` has validated it. */
        to = put_hexadecimal(put_span(put_span(to, LITERAL(",")), host), position);
    }
    to = put_decimal(put_span(to, template[1]), send->queue_id);
    to = put_decimal(put_span(to, template[2]), send->offset);
    to = put_span(put_span(to, template[3]), send->unique_id);
    to = put_decimal(put_span(to, template[4]), send->opaque);
    to = put_span(to, template[5]);
    put_number(put_number(frame, to - header + 4, 4), to - header, 4);
    return to;
}

/* Return (connection, request count, request bytes, responses) for each run of sends. */
static PyObject *by_connection(const Send *sends, Py_ssize_t count, const Span *template) {
    Py_ssize_t size = count * NUMBERS_BYTES_MAX;
    for (int part = 0; part < TEMPLATE_PARTS; part++)
        size += count * template[part].size;
    for (Py_ssize_t i = 0; i < count; i++)
        size += sends[i].unique_id.size + (sends[i].messages - 1) * (1 + HOST_DIGITS + 16);
    char *buffer = PyMem_Malloc(size);
    PyObject *runs = buffer ? PyList_New(0) : PyErr_NoMemory();
    for (Py_ssize_t first = 0, i = 0; runs && first < count; first = i) {
        char *to = buffer;
        Py_ssize_t request_bytes = 0;
        for (; i < count && sends[i].connection == sends[first].connection; i++) {
            to = put_answer(to, &sends[i], template);
            request_bytes += sends[i].request_bytes;
        }
        if (!append_new(runs, Py_BuildValue("Onny#", sends[first].connection, i - first,
                                            request_bytes, buffer, (Py_ssize_t)(to - buffer))))
            Py_CLEAR(runs);
    }
    PyMem_Free(buffer);
    return runs;
}

/* Return (topic, message count, body bytes) for each run of sends. */
static PyObject *by_topic(const Send *sends, Py_ssize_t count) {
    PyObject *runs = PyList_New(0);
    for (Py_ssize_t first = 0, i = 0; runs && first < count; first = i) {
        Py_ssize_t messages = 0, body_bytes = 0;
        for (; i < count && sends[i].topic == sends[first].topic; i++) {
            messages += sends[i].messages;
            body_bytes += sends[i].body_bytes;
        }
        if (!append_new(runs, Py_BuildValue("Onn", sends[first].topic, messages, body_bytes)))
            Py_CLEAR(runs);
    }
    return runs;
}

PyObject *render_answers(PyObject *, PyObject *arguments) {
    PyObject *tuples, *replies, *result = NULL;
    Span t[TEMPLATE_PARTS];
    if (!PyArg_ParseTuple(arguments, "O!O(y#y#y#y#y#y#)", &PyList_Type, &tuples, &replies, &t[0].at,
                          &t[0].size, &t[1].at, &t[1].size, &t[2].at, &t[2].size, &t[3].at,
                          &t[3].size, &t[4].at, &t[4].size, &t[5].at, &t[5].size))
        return NULL;
    Py_ssize_t count = PyList_Size(tuples);
    Send *sends = PyMem_New(Send, count);
    if (!sends)
        return PyErr_NoMemory();
    Outcome outcome = PyList_Check(replies) && t[0].size >= HOST_DIGITS ? DONE : DECLINED;
    for (Py_ssize_t i = 0; outcome == DONE && i < count; i++)
        outcome = unpack_send(PyList_GetItem(tuples, i), replies, &sends[i]);
    if (outcome == DONE)
        result = Py_BuildValue("NN", by_connection(sends, count, t), by_topic(sends, count));
    PyMem_Free(sends);
    return result_of(outcome, result);
}
