/* The rules as a Python object. _native.pyi describes its methods. */

#ifndef LANE_BINDING_H
#define LANE_BINDING_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "rules.h"

/* The pages of a `Bitmap`. */
typedef struct {
    PyObject *pages;
    unsigned long long page_bytes;
    int block_shift;
} BitmapView;

/* The core's write intents. */
typedef struct {
    PyObject *hot;
    PyObject *coming;
    int region_shift;
} Tables;

typedef struct {
    PyObject_HEAD
    Rules rules;
    /* The last grant. It keeps the core's tables below alive, which the lane only reads. */
    PyObject *grant;
    Tables tables;
    /* `pages` is NULL while no snapshot saves blocks. */
    BitmapView saved;
    /* These two hold only while the grant checks reads. */
    BitmapView uncovered;
    BitmapView tabled;
} RulesObject;

#define OBJECT_OF(type, member, pointer) ((type *)((char *)(pointer) - offsetof(type, member)))
#define METHOD(function) (PyCFunction)(void (*)(void))(function)

/* Return the number of frames that a write is sent in. */
static inline uint64_t frames_for(const Rules *rules, uint64_t length)
{
    return (length + rules->frame_bytes_max - 1) / rules->frame_bytes_max;
}

extern PyTypeObject rules_type;
extern PyTypeObject stepper_type;
extern PyTypeObject lane_type;
extern PyTypeObject reader_type;
extern PyTypeObject additions_type;

/* Set up a new object from a `Geometry`. Return false with an exception set if that fails. */
bool binding_open(RulesObject *self, PyObject *geometry, const Effects *effects);
/* Return false with an exception set if the object is closed, or `stream` is no stream. */
bool binding_check(const RulesObject *self, int stream);
/* Append `item`, whose reference is consumed. Return false with an exception set on failure. */
bool append_new(PyObject *list, PyObject *item);

PyObject *grant_begin(RulesObject *self, PyObject *source);
PyObject *grant_set_client(RulesObject *self, PyObject *args);
extern const Facts grant_facts;

PyObject *inspect_spans(RulesObject *self, PyObject *unused);
PyObject *inspect_written_seq(RulesObject *self, PyObject *args);
PyObject *inspect_written_number(RulesObject *self, PyObject *args);
PyObject *inspect_local_waits(RulesObject *self, PyObject *unused);
PyObject *inspect_frames(RulesObject *self, PyObject *unused);
PyObject *inspect_running(RulesObject *self, PyObject *unused);

PyObject *handover_recall(RulesObject *self, PyObject *unused);
PyObject *handover_recall_range(RulesObject *self, PyObject *args);
PyObject *handover_make_way(RulesObject *self, PyObject *args);
PyObject *handover_take_leaving(RulesObject *self, PyObject *unused);
PyObject *handover_take_stream(RulesObject *self, PyObject *args);
PyObject *handover_withdraw(RulesObject *self, PyObject *args);
PyObject *handover_withdraw_all(RulesObject *self, PyObject *unused);
PyObject *handover_take_results(RulesObject *self, PyObject *unused);

PyObject *journal_take(RulesObject *self, PyObject *unused);
PyObject *journal_outcome(RulesObject *self, PyObject *unused);
/* Call `prepare` with the ranges that need intents and those that need a save, and return its
 * verdict. If that is true, the ranges leave the journal.
 */
PyObject *journal_offer_preparations(RulesObject *self, PyObject *prepare);

#endif
