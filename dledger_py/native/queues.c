/* Helpers that find Python queue objects, and read and update the attributes of objects. */

#include "native.h"

Attributes attributes;

#define INTERN(name) (attributes.name = PyUnicode_InternFromString(#name))

bool intern_queue_attributes() {
    return INTERN(read_queues) && INTERN(write_queues) && INTERN(next_offset) &&
           INTERN(last_stored_ms) && INTERN(tail) && INTERN(topic) && INTERN(queue_id) &&
           INTERN(first_offset) && INTERN(units) && INTERN(index) && INTERN(term) &&
           INTERN(position) && INTERN(crc) && INTERN(kind) && INTERN(payload);
}

/* Return an integer attribute, or a negative value if it is not an integer from 0 to
 * POSITION_MAX. */
long long get_int_attr(PyObject *object, PyObject *name) {
    PyObject *attribute = PyObject_GetAttr(object, name);
    long long value = attribute ? PyLong_AsLongLong(attribute) : -1;
    Py_XDECREF(attribute);
    if (value == -1)
        PyErr_Clear();
    return value <= POSITION_MAX ? value : -1;
}

bool set_int_attr(PyObject *object, PyObject *name, long long value) {
    PyObject *attribute = PyLong_FromLongLong(value);
    bool set = attribute && PyObject_SetAttr(object, name, attribute) == 0;
    Py_XDECREF(attribute);
    return set;
}

/* Return a borrowed reference to `queues[topic][queue_id]`, or NULL if it does not exist. */
PyObject *find_queue(PyObject *queues, PyObject *topic, PyObject *queue_id) {
    PyObject *of_topic = PyDict_GetItem(queues, topic);
    return of_topic ? PyDict_GetItem(of_topic, queue_id) : NULL;
}
