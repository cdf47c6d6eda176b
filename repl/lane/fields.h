/* Copying the attributes of a Python object into the members of a struct that have their names. */

#ifndef LANE_FIELDS_H
#define LANE_FIELDS_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

typedef enum { AS_BOOL, AS_INT, AS_SIGNED, AS_UNSIGNED, AS_DOUBLE, AS_OBJECT } FieldType;

typedef struct {
    /* NULL ends a table. */
    const char *name;
    FieldType type;
    size_t offset;
    /* The name as a Python string, from its first use on. */
    PyObject *key;
} Field;

#define FIELD_TYPE(value)                                                                          \
    _Generic((value), bool: AS_BOOL, int: AS_INT, int64_t: AS_SIGNED, uint64_t: AS_UNSIGNED,       \
             double: AS_DOUBLE, PyObject *: AS_OBJECT)
#define FIELD(type, member) {#member, FIELD_TYPE((type){0}.member), offsetof(type, member), NULL}
#define FIELDS_END {NULL, AS_BOOL, 0, NULL}

/* Fill `target` from a named tuple, which must outlive the use of the objects among the fields.
 * Return false with an exception set if an attribute is missing or does not fit.
 */
bool fields_take(void *target, Field *fields, PyObject *source);

#endif
