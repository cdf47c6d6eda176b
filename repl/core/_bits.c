/* Entering many ranges at once: into a bitmap, and into a table of regions.
 *
 * repl/core/model/bitmap.py has the same in Python.
 */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

typedef struct {
    PyObject *pages;
    unsigned long long page_bytes;
    int block_shift;
    unsigned long long size_bytes;
    /* The results: (offset, length) of the blocks that were clear, and their number by page. */
    PyObject *added;
    PyObject *counts;
} Marking;

/* Read (offset, length). A range has at least one byte, and its end is a 64-bit number. */
static bool take_span(PyObject *span, uint64_t *offset, uint64_t *length)
{
    if (!PyTuple_Check(span) || PyTuple_GET_SIZE(span) != 2) {
        PyErr_SetString(PyExc_TypeError, "a range is (offset, length)");
        return false;
    }
    *offset = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(span, 0));
    *length = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(span, 1));
    if (PyErr_Occurred())
        return false;
    if (*offset + *length > *offset)
        return true;
    PyErr_SetString(PyExc_ValueError, "a range is empty, or not inside any volume");
    return false;
}

static bool set_number(PyObject *dict, uint64_t key_number, uint64_t value_number)
{
    PyObject *key = PyLong_FromUnsignedLongLong(key_number);
    PyObject *value = key ? PyLong_FromUnsignedLongLong(value_number) : NULL;
    bool is_stored = value && PyDict_SetItem(dict, key, value) == 0;
    Py_XDECREF(key);
    Py_XDECREF(value);
    return is_stored;
}

/* Add the blocks from `first` to `end`, which lie in one page, to the results. */
static bool add_result(const Marking *marking, uint64_t page, uint64_t first, uint64_t end)
{
    uint64_t offset = first << marking->block_shift;
    uint64_t length = Py_MIN(end << marking->block_shift, marking->size_bytes) - offset;
    PyObject *span = Py_BuildValue("KK", offset, length);
    bool is_added = span && PyList_Append(marking->added, span) == 0;
    Py_XDECREF(span);

    PyObject *key = is_added ? PyLong_FromUnsignedLongLong(page) : NULL;
    PyObject *count = key ? PyDict_GetItemWithError(marking->counts, key) : NULL;
    Py_XDECREF(key);
    uint64_t before = count ? PyLong_AsUnsignedLongLong(count) : 0;
    return !PyErr_Occurred() && set_number(marking->counts, page, before + end - first);
}

/* Return the bytes of a page, which is added if it is missing. NULL means an exception. */
static uint8_t *page_of(const Marking *marking, uint64_t number)
{
    PyObject *key = PyLong_FromUnsignedLongLong(number);
    PyObject *page = key ? PyDict_GetItemWithError(marking->pages, key) : NULL;
    if (!page && !PyErr_Occurred()) {
        PyObject *blank = PyByteArray_FromStringAndSize(NULL, (Py_ssize_t)marking->page_bytes);
        if (blank)
            memset(PyByteArray_AS_STRING(blank), 0, marking->page_bytes);
        page = blank ? PyDict_SetDefault(marking->pages, key, blank) : NULL;
        Py_XDECREF(blank);
    }
    Py_XDECREF(key);
    if (!page)
        return NULL;
    if (PyByteArray_Check(page) && (size_t)PyByteArray_GET_SIZE(page) == marking->page_bytes)
        return (uint8_t *)PyByteArray_AS_STRING(page);
    PyErr_SetString(PyExc_ValueError, "a page has the wrong size");
    return NULL;
}

static bool is_set(const uint8_t *page, uint64_t bit)
{
    return page[bit / 8] >> bit % 8 & 1;
}

/* Set the blocks from `block` to `end`, which lie in one page. */
static bool mark_in_page(const Marking *marking, uint64_t block, uint64_t end)
{
    uint64_t number = block / (marking->page_bytes * 8);
    uint64_t base = number * marking->page_bytes * 8;
    uint8_t *page = page_of(marking, number);
    if (!page)
        return false;
    while (block < end) {
        while (block < end && is_set(page, block - base))
            block++;
        uint64_t first = block;
        for (; block < end && !is_set(page, block - base); block++)
            page[(block - base) / 8] |= (uint8_t)(1 << (block - base) % 8);
        if (first < block && !add_result(marking, number, first, block))
            return false;
    }
    return true;
}

static bool mark_span(const Marking *marking, PyObject *span)
{
    uint64_t offset, length;
    if (!take_span(span, &offset, &length))
        return false;
    uint64_t block = offset >> marking->block_shift;
    uint64_t end = ((offset + length - 1) >> marking->block_shift) + 1;
    if (end - 1 > (marking->size_bytes - 1) >> marking->block_shift) {
        PyErr_SetString(PyExc_ValueError, "a range is not inside the bitmap");
        return false;
    }
    uint64_t page_bits = marking->page_bytes * 8;
    while (block < end) {
        uint64_t stop = Py_MIN(end, block - block % page_bits + page_bits);
        if (!mark_in_page(marking, block, stop))
            return false;
        block = stop;
    }
    return true;
}

static bool is_shift(int shift)
{
    return shift >= 0 && shift < 64;
}

/* mark(pages, page_bytes, block_shift, size_bytes, spans) -> (added, counts) */
static PyObject *mark(PyObject *Py_UNUSED(module), PyObject *args)
{
    Marking marking;
    PyObject *spans;
    if (!PyArg_ParseTuple(args, "O!KiKO!", &PyDict_Type, &marking.pages, &marking.page_bytes,
                          &marking.block_shift, &marking.size_bytes, &PyList_Type, &spans))
        return NULL;
    if (!marking.page_bytes || !marking.size_bytes || !is_shift(marking.block_shift))
        return PyErr_Format(PyExc_ValueError, "the bitmap has an invalid geometry");
    marking.added = PyList_New(0);
    marking.counts = PyDict_New();
    PyObject *results = Py_BuildValue("NN", marking.added, marking.counts);
    for (Py_ssize_t index = 0; results && index < PyList_GET_SIZE(spans); index++) {
        if (!mark_span(&marking, PyList_GET_ITEM(spans, index)))
            Py_CLEAR(results);
    }
    return results;
}

/* number_regions(table, shift, spans, first_number): give each range's regions its number. */
static PyObject *number_regions(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *table, *spans;
    int shift;
    unsigned long long number;
    if (!PyArg_ParseTuple(args, "O!iO!K", &PyDict_Type, &table, &shift, &PyList_Type, &spans,
                          &number))
        return NULL;
    if (!is_shift(shift))
        return PyErr_Format(PyExc_ValueError, "the regions have an invalid size");
    for (Py_ssize_t index = 0; index < PyList_GET_SIZE(spans); index++, number++) {
        uint64_t offset, length;
        if (!take_span(PyList_GET_ITEM(spans, index), &offset, &length))
            return NULL;
        uint64_t last = (offset + length - 1) >> shift;
        for (uint64_t region = offset >> shift; region <= last; region++) {
            if (!set_number(table, region, number))
                return NULL;
        }
    }
    Py_RETURN_NONE;
}

static PyMethodDef functions[] = {
    {"mark", mark, METH_VARARGS, NULL},
    {"number_regions", number_regions, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT, .m_name = "_bits", .m_size = -1, .m_methods = functions,
};

PyMODINIT_FUNC PyInit__bits(void)
{
    return PyModule_Create(&definition);
}
