/* Named fields, so that two values of one type cannot change places on their way to the lane. */

#include "fields.h"

/* Store a value in a member. A value that does not fit sets an exception. */
static void store(void *member, FieldType type, PyObject *value)
{
    switch (type) {
    case AS_BOOL:
        *(bool *)member = PyObject_IsTrue(value) == 1;
        break;
    case AS_INT:
        PyArg_Parse(value, "i", (int *)member);
        break;
    case AS_SIGNED:
        *(int64_t *)member = PyLong_AsLongLong(value);
        break;
    case AS_UNSIGNED:
        *(uint64_t *)member = PyLong_AsUnsignedLongLong(value);
        break;
    case AS_DOUBLE:
        *(double *)member = PyFloat_AsDouble(value);
        break;
    case AS_OBJECT:
        *(PyObject **)member = value;
        break;
    }
}

bool fields_take(void *target, Field *fields, PyObject *source)
{
    if (!PyTuple_Check(source)) {
        PyErr_Format(PyExc_TypeError, "a named tuple with `%s` is expected", fields->name);
        return false;
    }
    for (Field *field = fields; field->name; field++) {
        if (!field->key)
            field->key = PyUnicode_InternFromString(field->name);
        PyObject *value = field->key ? PyObject_GetAttr(source, field->key) : NULL;
        if (!value)
            return false;
        store((char *)target + field->offset, field->type, value);
        Py_DECREF(value);
        if (PyErr_Occurred())
            return false;
    }
    return true;
}
