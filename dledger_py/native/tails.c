/* Appends the units of an applied entry to the tails of the consume queues. */

#include "native.h"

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
    long long offset = get_int_attr(effect, attributes.first_offset);
    if (offset < 0 || offset != get_int_attr(queue, attributes.next_offset))
        return DECLINED;
    PyObject *tail = PyObject_GetAttr(queue, attributes.tail);
    PyObject *units = tail ? PyObject_GetAttr(effect, attributes.units) : NULL;
    Outcome outcome = units ? extend_tail(tails, tail, units) : FAILED;
    if (outcome == DONE &&
        !set_int_attr(queue, attributes.next_offset, offset + PyBytes_Size(units) / UNIT_BYTES))
        outcome = FAILED;
    Py_XDECREF(units);
    Py_XDECREF(tail);
    return outcome;
}

static Outcome append_effect(Tails *tails, PyObject *effect) {
    PyObject *topic = PyObject_GetAttr(effect, attributes.topic);
    PyObject *queue_id = topic ? PyObject_GetAttr(effect, attributes.queue_id) : NULL;
    PyObject *queue = queue_id ? find_queue(tails->queues, topic, queue_id) : NULL;
    Outcome outcome = queue ? append_to_queue(tails, queue, effect) : queue_id ? DECLINED : FAILED;
    Py_XDECREF(queue_id);
    Py_XDECREF(topic);
    return outcome;
}

PyObject *append_units(PyObject *, PyObject *arguments) {
    PyObject *effects;
    Tails tails = {};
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
