/* What a run has done: the `Journal` for the core, and the `Outcome` for the data path. */

#include "binding.h"

/* Return a tuple of numbers. This runs for each write, where `Py_BuildValue` would be slow. */
static PyObject *tuple_of(const uint64_t *numbers, int count)
{
    PyObject *tuple = PyTuple_New(count);
    for (int index = 0; tuple && index < count; index++) {
        PyObject *number = PyLong_FromUnsignedLongLong(numbers[index]);
        if (number)
            PyTuple_SET_ITEM(tuple, index, number);
        else
            Py_CLEAR(tuple);
    }
    /* Numbers form no cycle, so the garbage collector need not visit thousands of these. */
    if (tuple)
        PyObject_GC_UnTrack(tuple);
    return tuple;
}

static PyObject *list_of(const Spans *spans)
{
    PyObject *list = PyList_New(0);
    for (const Span *span = spans->each; list && span < spans->each + spans->count; span++) {
        if (!append_new(list, tuple_of((uint64_t[]){span->offset, span->length}, 2)))
            Py_CLEAR(list);
    }
    return list;
}

/* Return (number of the last frame, offset, length) for each write that has begun. */
static PyObject *log_entries(const Rules *rules, int link)
{
    const Spans *begun = &rules->journal.begun;
    uint64_t seq = rules->journal.first_seqs[link];
    PyObject *list = PyList_New(0);
    for (const Span *span = begun->each; list && span < begun->each + begun->count; span++) {
        seq += frames_for(rules, span->length);
        if (!append_new(list, tuple_of((uint64_t[]){seq, span->offset, span->length}, 3)))
            Py_CLEAR(list);
    }
    return list;
}

static PyObject *link_news(const Rules *rules, int index)
{
    const Link *link = &rules->grant.links[index];
    if (!link->is_open)
        Py_RETURN_NONE;
    return Py_BuildValue("NdKKKK", log_entries(rules, index), rules->journal.heard_s[index],
                         link->acked_seq, link->durable_seq, link->received_seq,
                         link->sync_asked_seq);
}

static PyObject *inbound_news(const Rules *rules)
{
    const Inbound *inbound = &rules->grant.inbound;
    if (!inbound->is_open)
        Py_RETURN_NONE;
    return Py_BuildValue("NdKKKKKN", log_entries(rules, inbound->link),
                         rules->journal.heard_s[inbound->link], inbound->applied_seq,
                         inbound->durable_seq, inbound->received_seq, inbound->sync_seq,
                         inbound->sync_wanted_seq, PyBool_FromLong(!rules->owes_ack));
}

static int count_writes_in_flight(const Rules *rules)
{
    int count = 0;
    for (const Slot *slot = rules->slots.oldest; slot; slot = slot->newer)
        count += is_clients_change(slot) && is_begun(slot);
    return count;
}

PyObject *journal_take(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    const Rules *rules = &self->rules;
    const Journal *journal = &rules->journal;
    const Syncs *syncs = &rules->grant.syncs;
    return Py_BuildValue("diNNiKK(NN)NNNNiKK", rules->now_s, journal->reads,
                         list_of(&journal->begun), list_of(&journal->written), journal->covered,
                         syncs->begun, syncs->ended, link_news(rules, 0), link_news(rules, 1),
                         inbound_news(rules), list_of(&journal->unmarked),
                         list_of(&journal->unsaved), PyBool_FromLong(journal->wants_sync),
                         count_writes_in_flight(rules), journal->read_bytes,
                         journal->checked_bytes);
}

PyObject *journal_offer_preparations(RulesObject *self, PyObject *prepare)
{
    Spans *unmarked = &self->rules.journal.unmarked;
    Spans *unsaved = &self->rules.journal.unsaved;
    PyObject *verdict = PyObject_CallFunction(prepare, "(NN)", list_of(unmarked), list_of(unsaved));
    if (verdict == Py_True) {
        unmarked->count = 0;
        unsaved->count = 0;
    }
    return verdict;
}

static PyObject *declines(const Rules *rules)
{
    PyObject *list = PyList_New(0);
    for (int stream = 0; list && stream < STREAMS; stream++) {
        Decline why = rules->declined[stream];
        if (why != DECLINE_NONE && !append_new(list, Py_BuildValue("ii", stream, why)))
            Py_CLEAR(list);
    }
    return list;
}

/* Return (kind, count, mean) for each bucket that has a duration, and empty the buckets. */
static PyObject *take_durations(Latency *latency)
{
    PyObject *list = PyList_New(0);
    for (int timed = 0; timed < TIMED_KINDS; timed++) {
        for (int bucket = 0; list && bucket <= latency->bounds; bucket++) {
            uint32_t count = latency->counts[timed][bucket];
            if (!count)
                continue;
            double mean_s = latency->sums_s[timed][bucket] / count;
            latency->counts[timed][bucket] = 0;
            latency->sums_s[timed][bucket] = 0;
            if (!append_new(list, Py_BuildValue("iId", timed, count, mean_s)))
                Py_CLEAR(list);
        }
    }
    return list;
}

/* Return whether the lane carries a request, or is receiving one. */
static bool holds_requests(const Rules *rules)
{
    for (const Slot *slot = rules->slots.oldest; slot; slot = slot->newer) {
        if (slot->stage == STAGE_FILLING || slot->stage == STAGE_WAITING || is_begun(slot))
            return true;
    }
    return false;
}

PyObject *journal_outcome(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    Rules *rules = &self->rules;
    const Journal *journal = &rules->journal;
    const Allowance *allowance = &rules->grant.allowance;
    return Py_BuildValue("iKNiNNNddN", journal->carried, journal->trimmed_bytes, declines(rules),
                         journal->leaving, PyBool_FromLong(journal->wants_recall),
                         PyBool_FromLong(journal->wants_credit),
                         PyBool_FromLong(holds_requests(rules)), allowance->requests_paid_s,
                         allowance->bytes_paid_s, take_durations(&rules->latency));
}
