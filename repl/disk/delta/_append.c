/* The work on each block of an append, which delta.py and format.py also have in Python.
 *
 * It makes no system call. docs/internals/snapshot-format.md has the bytes.
 */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

/* As in format.py. */
enum {
    BLOCK_BYTES = 4096,
    SECTOR_BYTES = 512,
    PAGE_BLOCKS = 504,
    BATCH_BLOCKS_MAX = 1023,
    NOTICE_BLOCKS = 60,
    SUM_BITS = 28,
    SUM_MASK = (1 << SUM_BITS) - 1,
    ZEROES = 1,
};
/* The offsets in a batch's header and in a notice, whose numbers are little-endian. */
enum { COUNT = 4, COUNT_AGAIN = 6, SALT = 8, LIST = 32 };
enum { BATCH_START = 16, BATCH_DURABLE = 24, NOTICE_DURABLE = 16, NOTICE_END = 24 };

static PyObject *crc32c;

/* Store the low `count` bytes of a number. */
static void put(char *at, uint64_t value, int count)
{
    for (int index = 0; index < count; index++)
        at[index] = (char)(value >> 8 * index);
}

/* Convert an int whose reference is consumed. Return false with an exception set on failure. */
static bool take_number(PyObject *object, uint64_t *number)
{
    if (!object)
        return false;
    *number = PyLong_AsUnsignedLongLong(object);
    Py_DECREF(object);
    return *number != UINT64_MAX || !PyErr_Occurred();
}

/* Put the checksum of the rest into the first bytes of a header or a notice. */
static bool seal(char *unit, Py_ssize_t size)
{
    uint64_t sum;
    PyObject *rest = PyMemoryView_FromMemory(unit + COUNT, size - COUNT, PyBUF_READ);
    bool has_sum = rest && take_number(PyObject_CallOneArg(crc32c, rest), &sum);
    Py_XDECREF(rest);
    if (has_sum)
        put(unit, sum, COUNT);
    return has_sum;
}

/* Return a new bytes object of zeroes, which the caller may still fill. */
static PyObject *new_blank(Py_ssize_t size)
{
    PyObject *blank = PyBytes_FromStringAndSize(NULL, size);
    if (blank)
        memset(PyBytes_AS_STRING(blank), 0, (size_t)size);
    return blank;
}

/* What `lacking` knows of a delta. */
typedef struct {
    uint64_t block_count;
    PyObject *changed;
    PyObject *directory;
    PyObject *read_page;
    /* The page of the last block. `entries` is None if the delta has none of its blocks. */
    uint64_t page_no;
    PyObject *entries;
    /* The blocks that are in the result. */
    PyObject *taken;
} Wanted;

/* Return the entries of a page, or None if it has none. Only a stored page needs Python. */
static PyObject *entries_of(const Wanted *wanted, uint64_t page_no)
{
    if (page_no / 8 >= (uint64_t)PyByteArray_GET_SIZE(wanted->directory))
        return PyErr_Format(PyExc_ValueError, "the directory is too short");
    if (!((uint8_t)PyByteArray_AS_STRING(wanted->directory)[page_no / 8] >> page_no % 8 & 1))
        Py_RETURN_NONE;
    PyObject *key = PyLong_FromUnsignedLongLong(page_no);
    PyObject *entries = key ? Py_XNewRef(PyDict_GetItemWithError(wanted->changed, key)) : NULL;
    if (!entries && !PyErr_Occurred())
        entries = PyObject_CallOneArg(wanted->read_page, key);
    Py_XDECREF(key);
    return entries;
}

/* Like `_Wanted.takes`. Return -1 with an exception set on failure. */
static int takes(Wanted *wanted, uint64_t block, PyObject *number)
{
    if (block >= wanted->block_count)
        return 0;
    if (!wanted->entries || wanted->page_no != block / PAGE_BLOCKS) {
        wanted->page_no = block / PAGE_BLOCKS;
        Py_XSETREF(wanted->entries, entries_of(wanted, wanted->page_no));
        if (!wanted->entries)
            return -1;
    }
    uint64_t entry = 0;
    if (wanted->entries != Py_None &&
        !take_number(PySequence_GetItem(wanted->entries, block % PAGE_BLOCKS), &entry))
        return -1;
    if (entry)
        return 0;
    Py_ssize_t count = PySet_GET_SIZE(wanted->taken);
    return PySet_Add(wanted->taken, number) ? -1 : PySet_GET_SIZE(wanted->taken) > count;
}

/* Append the `Saved` of the block that begins at `at` in a memoryview of bytes. */
static bool append_saved(PyObject *found, PyObject *number, PyObject *view, Py_ssize_t at)
{
    const char *bytes = (const char *)PyMemoryView_GET_BUFFER(view)->buf + at;
    bool is_zeroes = !bytes[0] && !memcmp(bytes, bytes + 1, BLOCK_BYTES - 1);
    uint64_t sum;
    PyObject *data = PySequence_GetSlice(view, at, at + BLOCK_BYTES);
    PyObject *saved = NULL;
    if (data && take_number(PyObject_CallOneArg(crc32c, data), &sum))
        saved = Py_BuildValue("OiO", number, (int)(sum & SUM_MASK), is_zeroes ? Py_None : data);
    bool is_appended = saved && !PyList_Append(found, saved);
    Py_XDECREF(saved);
    Py_XDECREF(data);
    return is_appended;
}

/* Append the blocks of a `Piece` that are wanted. */
static bool append_piece(PyObject *found, Wanted *wanted, PyObject *piece)
{
    unsigned long long block;
    PyObject *data;
    if (!PyArg_Parse(piece, "(KO)", &block, &data))
        return false;
    PyObject *view = PyMemoryView_FromObject(data);
    if (!view)
        return false;
    const Py_buffer *buffer = PyMemoryView_GET_BUFFER(view);
    bool is_sound = buffer->ndim == 1 && buffer->itemsize == 1;
    is_sound = is_sound && PyBuffer_IsContiguous(buffer, 'C');
    if (!is_sound)
        PyErr_SetString(PyExc_TypeError, "a piece must be contiguous bytes");
    for (Py_ssize_t at = 0; is_sound && at + BLOCK_BYTES <= buffer->len; at += BLOCK_BYTES) {
        PyObject *number = PyLong_FromUnsignedLongLong(block);
        int is_taken = number ? takes(wanted, block, number) : -1;
        is_sound = is_taken == 0 || (is_taken == 1 && append_saved(found, number, view, at));
        Py_XDECREF(number);
        block++;
    }
    Py_DECREF(view);
    return is_sound;
}

/* lacking(pieces, block_count, changed, directory, read_page) -> as `Delta.lacking` */
static PyObject *lacking(PyObject *Py_UNUSED(module), PyObject *args)
{
    Wanted wanted = {0};
    PyObject *pieces;
    unsigned long long block_count;
    if (!PyArg_ParseTuple(args, "OKO!YO", &pieces, &block_count, &PyDict_Type, &wanted.changed,
                          &wanted.directory, &wanted.read_page))
        return NULL;
    wanted.block_count = block_count;
    wanted.taken = PySet_New(NULL);
    PyObject *all = wanted.taken ? PySequence_Tuple(pieces) : NULL;
    PyObject *found = all ? PyList_New(0) : NULL;
    for (Py_ssize_t index = 0; found && index < PyTuple_GET_SIZE(all); index++) {
        if (!append_piece(found, &wanted, PyTuple_GET_ITEM(all, index)))
            Py_CLEAR(found);
    }
    Py_XDECREF(all);
    Py_XDECREF(wanted.taken);
    Py_XDECREF(wanted.entries);
    return found;
}

/* Take the block's number and its checksum from a `Saved`. */
static bool take_block(PyObject *saved, uint64_t *block, uint64_t *sum)
{
    if (!PyTuple_Check(saved) || PyTuple_GET_SIZE(saved) != 3) {
        PyErr_SetString(PyExc_TypeError, "a block must be a tuple of three");
        return false;
    }
    return take_number(Py_NewRef(PyTuple_GET_ITEM(saved, 0)), block) &&
           take_number(Py_NewRef(PyTuple_GET_ITEM(saved, 1)), sum);
}

/* A batch while it is encoded. The header is the first of the buffers. */
typedef struct {
    char *header;
    PyObject *buffers;
    PyObject *numbers;
    PyObject *entries;
    /* Where the next block's data goes in the file. */
    uint64_t offset;
} Batch;

/* Make a `Saved` the batch's block with this index. */
static bool add_block(Batch *batch, Py_ssize_t index, PyObject *saved)
{
    uint64_t block, sum;
    if (!take_block(saved, &block, &sum))
        return false;
    uint64_t entry = ZEROES;
    PyObject *data = PyTuple_GET_ITEM(saved, 2);
    if (data != Py_None) {
        entry = batch->offset / SECTOR_BYTES << SUM_BITS | sum;
        batch->offset += BLOCK_BYTES;
        if (PyList_Append(batch->buffers, data))
            return false;
    }
    put(batch->header + LIST + 8 * index, block, 8);
    put(batch->header + LIST + 8 * (PyTuple_GET_SIZE(batch->numbers) + index), entry, 8);
    PyObject *entry_object = PyLong_FromUnsignedLongLong(entry);
    PyTuple_SET_ITEM(batch->numbers, index, Py_NewRef(PyTuple_GET_ITEM(saved, 0)));
    PyTuple_SET_ITEM(batch->entries, index, entry_object);
    return entry_object != NULL;
}

/* encode_batch(salt, log_offset, start, durable_length, blocks) -> as in format.py */
static PyObject *encode_batch(PyObject *Py_UNUSED(module), PyObject *args)
{
    unsigned long long salt, log_offset, start, durable_length;
    PyObject *blocks;
    if (!PyArg_ParseTuple(args, "KKKKO!", &salt, &log_offset, &start, &durable_length,
                          &PyList_Type, &blocks))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(blocks);
    if (count > BATCH_BLOCKS_MAX)
        return PyErr_Format(PyExc_ValueError, "a batch has too many blocks");
    Py_ssize_t size = (LIST + 16 * count + SECTOR_BYTES - 1) / SECTOR_BYTES * SECTOR_BYTES;
    PyObject *header = new_blank(size);
    if (!header)
        return NULL;
    Batch batch = {
        .header = PyBytes_AS_STRING(header),
        .buffers = Py_BuildValue("[N]", header),
        .numbers = PyTuple_New(count),
        .entries = PyTuple_New(count),
        .offset = log_offset + start + (uint64_t)size,
    };
    bool is_sound = batch.buffers && batch.numbers && batch.entries;
    for (Py_ssize_t index = 0; is_sound && index < count; index++) {
        PyObject *saved = PyList_GetItem(blocks, index);
        is_sound = saved && add_block(&batch, index, saved);
    }
    PyObject *result = NULL;
    if (is_sound) {
        put(batch.header + COUNT, (uint64_t)count, 2);
        put(batch.header + COUNT_AGAIN, (uint64_t)count, 2);
        put(batch.header + SALT, salt, 8);
        put(batch.header + BATCH_START, start, 8);
        put(batch.header + BATCH_DURABLE, durable_length, 8);
        unsigned long long end = batch.offset - log_offset;
        if (seal(batch.header, size))
            result = Py_BuildValue("OKOO", batch.buffers, end, batch.numbers, batch.entries);
    }
    Py_XDECREF(batch.buffers);
    Py_XDECREF(batch.numbers);
    Py_XDECREF(batch.entries);
    return result;
}

/* List the blocks from `first` on in a notice, as many as it takes. */
static bool list_blocks(char *notice, PyObject *blocks, Py_ssize_t first)
{
    Py_ssize_t count = 0;
    for (; count < NOTICE_BLOCKS && first + count < PyList_GET_SIZE(blocks); count++) {
        uint64_t block, sum;
        if (!take_block(PyList_GET_ITEM(blocks, first + count), &block, &sum))
            return false;
        put(notice + LIST + 8 * count, block << SUM_BITS | sum, 8);
    }
    put(notice + COUNT, (uint64_t)count, 4);
    return true;
}

/* encode_notices(salt, durable_length, end, blocks) -> as in format.py */
static PyObject *encode_notices(PyObject *Py_UNUSED(module), PyObject *args)
{
    unsigned long long salt, durable_length, end;
    PyObject *blocks;
    if (!PyArg_ParseTuple(args, "KKKO!", &salt, &durable_length, &end, &PyList_Type, &blocks))
        return NULL;
    Py_ssize_t count = Py_MAX(1, (PyList_GET_SIZE(blocks) + NOTICE_BLOCKS - 1) / NOTICE_BLOCKS);
    PyObject *sectors = new_blank(count * SECTOR_BYTES);
    for (Py_ssize_t index = 0; sectors && index < count; index++) {
        char *notice = PyBytes_AS_STRING(sectors) + index * SECTOR_BYTES;
        put(notice + SALT, salt, 8);
        put(notice + NOTICE_DURABLE, durable_length, 8);
        put(notice + NOTICE_END, end, 8);
        if (!list_blocks(notice, blocks, index * NOTICE_BLOCKS) || !seal(notice, SECTOR_BYTES))
            Py_CLEAR(sectors);
    }
    return sectors;
}

static PyMethodDef functions[] = {
    {"lacking", lacking, METH_VARARGS, NULL},
    {"encode_batch", encode_batch, METH_VARARGS, NULL},
    {"encode_notices", encode_notices, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_append",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__append(void)
{
    PyObject *library = PyImport_ImportModule("crc32c");
    crc32c = library ? PyObject_GetAttrString(library, "crc32c") : NULL;
    Py_XDECREF(library);
    return crc32c ? PyModule_Create(&definition) : NULL;
}
