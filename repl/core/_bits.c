/* Marking many ranges in a bitmap at once. `Bitmap.mark_spans` has the same in Python. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

typedef struct {
    PyObject *pages;
    unsigned long long page_bytes;
    int block_shift;
    unsigned long long bits;
    /* The result: (page number, first block, end) for each run of blocks that were clear. */
    PyObject *runs;
} Marking;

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
        if (first == block)
            continue;
        PyObject *run = Py_BuildValue("KKK", number, first, block);
        int error = run ? PyList_Append(marking->runs, run) : -1;
        Py_XDECREF(run);
        if (error)
            return false;
    }
    return true;
}

static bool mark_span(const Marking *marking, PyObject *span)
{
    unsigned long long offset, length;
    if (!PyArg_Parse(span, "(KK)", &offset, &length))
        return false;
    uint64_t block = offset >> marking->block_shift;
    uint64_t end = ((offset + length - 1) >> marking->block_shift) + 1;
    if (!length || end <= block || end > marking->bits) {
        PyErr_SetString(PyExc_ValueError, "a range is empty, or not inside the bitmap");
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

/* mark(pages, page_bytes, block_shift, bits, spans) -> runs */
static PyObject *mark(PyObject *Py_UNUSED(module), PyObject *args)
{
    Marking marking;
    PyObject *spans;
    if (!PyArg_ParseTuple(args, "O!KiKO!", &PyDict_Type, &marking.pages, &marking.page_bytes,
                          &marking.block_shift, &marking.bits, &PyList_Type, &spans))
        return NULL;
    if (!marking.page_bytes || marking.block_shift < 0 || marking.block_shift >= 64)
        return PyErr_Format(PyExc_ValueError, "the bitmap has an invalid geometry");
    marking.runs = PyList_New(0);
    for (Py_ssize_t index = 0; marking.runs && index < PyList_GET_SIZE(spans); index++) {
        if (!mark_span(&marking, PyList_GET_ITEM(spans, index)))
            Py_CLEAR(marking.runs);
    }
    return marking.runs;
}

static PyMethodDef functions[] = {
    {"mark", mark, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT, .m_name = "_bits", .m_size = -1, .m_methods = functions,
};

PyMODINIT_FUNC PyInit__bits(void)
{
    return PyModule_Create(&definition);
}
