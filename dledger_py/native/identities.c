/* Adds the identities of an entry's messages to the deduplication cache. */

#include "native.h"

PyObject *add_identities(PyObject *, PyObject *arguments) {
    PyObject *table, *slots, *identities, *place;
    unsigned char generation;
    if (!PyArg_ParseTuple(arguments, "O!YbO!O", &PyDict_Type, &table, &slots, &generation,
                          &PyList_Type, &identities, &place))
        return NULL;
    for (Py_ssize_t i = 0; i < PyList_Size(identities); i++) {
        PyObject *identity = PyList_GetItem(identities, i);
        if (!PyLong_CheckExact(identity) || !PyByteArray_Size(slots))
            return PyErr_Format(PyExc_ValueError,
                                "identities must be integers, and slots must not be empty");
        size_t slot = PyLong_AsUnsignedLongLongMask(identity) & (PyByteArray_Size(slots) - 1);
        PyByteArray_AsString(slots)[slot] = (char)generation;
        if (PyDict_SetItem(table, identity, place) < 0)
            return NULL;
    }
    Py_RETURN_NONE;
}
