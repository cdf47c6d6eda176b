/* What a save does for each block, and a whole small append. delta.py has both in Python too.
 *
 * docs/internals/snapshot-format.md has the bytes.
 */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

/* As in format.py. */
enum {
    BLOCK_BYTES = 4096,
    SECTOR_BYTES = 512,
    PAGE_BLOCKS = 504,
    NOTICE_BLOCKS = 60,
    SUM_BITS = 28,
    SUM_MASK = (1 << SUM_BITS) - 1,
    ZEROES = 1,
};
/* The offsets in a batch's header and in a notice, whose numbers are little-endian. */
enum { COUNT = 4, COUNT_AGAIN = 6, SALT = 8, LIST = 32 };
enum { BATCH_START = 16, BATCH_DURABLE = 24, NOTICE_DURABLE = 16, NOTICE_END = 24 };
/* A small append has as many blocks as one notice names, and so a header of one or two sectors. */
enum { SMALL_BLOCKS_MAX = NOTICE_BLOCKS, SMALL_HEADER_BYTES_MAX = 2 * SECTOR_BYTES };

static PyObject *crc32c;
static PyObject *sync_failed;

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

/* Compute a CRC-32C. Return false with an exception set on failure. */
static bool take_checksum(const char *bytes, size_t count, uint64_t *sum)
{
    PyObject *view = PyMemoryView_FromMemory((char *)bytes, (Py_ssize_t)count, PyBUF_READ);
    bool has_sum = view && take_number(PyObject_CallOneArg(crc32c, view), sum);
    Py_XDECREF(view);
    return has_sum;
}

/* Put the checksum of the rest into the first bytes of a header or a notice. */
static bool seal(char *unit, size_t size)
{
    uint64_t sum;
    if (!take_checksum(unit + COUNT, size - COUNT, &sum))
        return false;
    put(unit, sum, COUNT);
    return true;
}

static bool is_zero_block(const char *bytes)
{
    return !bytes[0] && !memcmp(bytes, bytes + 1, BLOCK_BYTES - 1);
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
    bool is_zeroes = is_zero_block(bytes);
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

/* A `QuickTerms`. */
typedef struct {
    int fd;
    unsigned long long salt;
    unsigned long long log_offset;
    unsigned long long block_count;
    unsigned long long allocated_length;
    unsigned long long allocated_batch_bytes_max;
    unsigned long long length_max;
    PyObject *changed;
    PyObject *page_that_lacks;
} Terms;

typedef struct {
    uint64_t number;
    /* NULL for zeroes. */
    const char *data;
    uint64_t sum;
    uint64_t entry;
    /* The list that gets its entry. */
    PyObject *page;
} Block;

/* A small append. It owns a reference to the page of each block. */
typedef struct {
    Block blocks[SMALL_BLOCKS_MAX];
    int count;
    /* The pieces have more blocks than that, or are not plain bytes. */
    bool is_refused;
    uint64_t start;
    uint64_t end;
    char header[SMALL_HEADER_BYTES_MAX];
    char notice[SECTOR_BYTES];
    struct iovec buffers[1 + SMALL_BLOCKS_MAX];
    int buffer_count;
} Append;

/* Return the changed page that has a block's entry. If there is none, the result may be None for
 * a block that the delta has.
 */
static PyObject *page_for(const Terms *terms, uint64_t number)
{
    PyObject *key = PyLong_FromUnsignedLongLong(number / PAGE_BLOCKS);
    PyObject *page = key ? Py_XNewRef(PyDict_GetItemWithError(terms->changed, key)) : NULL;
    Py_XDECREF(key);
    if (!page && !PyErr_Occurred())
        page = PyObject_CallFunction(terms->page_that_lacks, "K", number);
    if (page == Py_None)
        return page;
    if (page && !(PyList_CheckExact(page) && PyList_GET_SIZE(page) == PAGE_BLOCKS)) {
        PyErr_SetString(PyExc_TypeError, "a page must be a list of all its entries");
        Py_CLEAR(page);
    }
    return page;
}

static bool has_block(const Append *append, uint64_t number)
{
    for (int index = 0; index < append->count; index++) {
        if (append->blocks[index].number == number)
            return true;
    }
    return false;
}

/* Add a block if the delta lacks it. Return false with an exception set on failure. */
static bool offer_block(Append *append, const Terms *terms, uint64_t number, const char *data)
{
    if (number >= terms->block_count || has_block(append, number))
        return true;
    Block block = {.number = number, .page = page_for(terms, number)};
    if (!block.page)
        return false;
    if (block.page == Py_None) {
        Py_DECREF(block.page);
        return true;
    }
    PyObject *known = Py_NewRef(PyList_GET_ITEM(block.page, number % PAGE_BLOCKS));
    bool is_sound = take_number(known, &block.entry);
    bool is_lacking = is_sound && !block.entry;
    append->is_refused |= is_lacking && append->count == SMALL_BLOCKS_MAX;
    if (!is_lacking || append->is_refused) {
        Py_DECREF(block.page);
        return is_sound;
    }
    is_sound = take_checksum(data, BLOCK_BYTES, &block.sum);
    block.sum &= SUM_MASK;
    block.data = is_zero_block(data) ? NULL : data;
    append->blocks[append->count++] = block;
    return is_sound;
}

static bool offer_piece(Append *append, const Terms *terms, PyObject *piece)
{
    unsigned long long number;
    PyObject *data;
    if (!PyTuple_Check(piece) || !PyArg_ParseTuple(piece, "KO", &number, &data)) {
        PyErr_SetString(PyExc_TypeError, "a piece must be a block's number and its data");
        return false;
    }
    /* Only these cannot change or move while the GIL is released. */
    append->is_refused |= !PyBytes_Check(data);
    for (Py_ssize_t at = 0; !append->is_refused; at += BLOCK_BYTES) {
        if (at + BLOCK_BYTES > PyBytes_GET_SIZE(data))
            break;
        if (!offer_block(append, terms, number++, PyBytes_AS_STRING(data) + at))
            return false;
    }
    return true;
}

/* Give each block its place in the log, and set the batch's end. */
static void lay_out(Append *append, const Terms *terms)
{
    size_t listed_bytes = LIST + 16 * (size_t)append->count;
    size_t header_bytes = (listed_bytes + SECTOR_BYTES - 1) / SECTOR_BYTES * SECTOR_BYTES;
    append->buffers[0] = (struct iovec){append->header, header_bytes};
    append->buffer_count = 1;
    append->end = append->start + header_bytes;
    for (Block *block = append->blocks; block < append->blocks + append->count; block++) {
        block->entry = ZEROES;
        if (!block->data)
            continue;
        block->entry = (terms->log_offset + append->end) / SECTOR_BYTES << SUM_BITS | block->sum;
        append->buffers[append->buffer_count++] = (struct iovec){(char *)block->data, BLOCK_BYTES};
        append->end += BLOCK_BYTES;
    }
}

/* Return whether the append is within its limit, and is not one that would allocate ahead. */
static bool fits(const Append *append, const Terms *terms)
{
    uint64_t most_bytes = append->buffers[0].iov_len + (uint64_t)append->count * BLOCK_BYTES;
    bool is_allocated = append->start + most_bytes <= terms->allocated_length;
    bool allocates = most_bytes <= terms->allocated_batch_bytes_max && !is_allocated;
    return append->end <= terms->length_max && !allocates;
}

static bool encode(Append *append, const Terms *terms)
{
    char *header = memset(append->header, 0, sizeof append->header);
    char *notice = memset(append->notice, 0, sizeof append->notice);
    put(header + COUNT, (uint64_t)append->count, 2);
    put(header + COUNT_AGAIN, (uint64_t)append->count, 2);
    put(header + SALT, terms->salt, 8);
    put(header + BATCH_START, append->start, 8);
    put(header + BATCH_DURABLE, append->start, 8);
    put(notice + COUNT, (uint64_t)append->count, 4);
    put(notice + SALT, terms->salt, 8);
    put(notice + NOTICE_DURABLE, append->start, 8);
    put(notice + NOTICE_END, append->end, 8);
    for (int index = 0; index < append->count; index++) {
        const Block *block = &append->blocks[index];
        put(header + LIST + 8 * index, block->number, 8);
        put(header + LIST + 8 * (append->count + index), block->entry, 8);
        put(notice + LIST + 8 * index, block->number << SUM_BITS | block->sum, 8);
    }
    return seal(header, append->buffers[0].iov_len) && seal(notice, SECTOR_BYTES);
}

/* Return whether a write was complete. If not, errno says why. */
static bool is_written(ssize_t result, uint64_t wanted_bytes)
{
    if (result >= 0 && (uint64_t)result != wanted_bytes)
        errno = EAGAIN;
    return result >= 0 && (uint64_t)result == wanted_bytes;
}

static bool is_synced(int fd)
{
    while (fdatasync(fd)) {
        if (errno != EINTR)
            return false;
    }
    return true;
}

/* Write the batch and its notice, and sync. Return false with an exception set on failure. */
static bool store(const Append *append, const Terms *terms)
{
    off_t offset = (off_t)(terms->log_offset + append->start);
    PyObject *failure = NULL;
    Py_BEGIN_ALLOW_THREADS
    ssize_t result = pwritev(terms->fd, append->buffers, append->buffer_count, offset);
    if (!is_written(result, append->end - append->start) ||
        !is_written(pwrite(terms->fd, append->notice, SECTOR_BYTES, 0), SECTOR_BYTES))
        failure = PyExc_OSError;
    else if (!is_synced(terms->fd))
        failure = sync_failed;
    Py_END_ALLOW_THREADS
    if (failure)
        PyErr_SetFromErrno(failure);
    return !failure;
}

static bool enter_blocks(const Append *append)
{
    for (const Block *block = append->blocks; block < append->blocks + append->count; block++) {
        PyObject *entry = PyLong_FromUnsignedLongLong(block->entry);
        if (!entry || PyList_SetItem(block->page, block->number % PAGE_BLOCKS, entry))
            return false;
    }
    return true;
}

static PyObject *carry_out(Append *append, const Terms *terms, PyObject *pieces)
{
    for (Py_ssize_t index = 0; index < PyTuple_GET_SIZE(pieces); index++) {
        if (!offer_piece(append, terms, PyTuple_GET_ITEM(pieces, index)))
            return NULL;
    }
    if (append->is_refused)
        Py_RETURN_NONE;
    if (!append->count)
        return PyLong_FromUnsignedLongLong(append->start);
    lay_out(append, terms);
    if (!fits(append, terms))
        Py_RETURN_NONE;
    if (!encode(append, terms) || !store(append, terms) || !enter_blocks(append))
        return NULL;
    return PyLong_FromUnsignedLongLong(append->end);
}

/* append(terms, length, pieces) -> the log's new length, or None if it has written nothing */
static PyObject *append(PyObject *Py_UNUSED(module), PyObject *args)
{
    Terms terms;
    unsigned long long length;
    PyObject *given;
    if (!PyArg_ParseTuple(args, "(iKKKKKKO!O)KO", &terms.fd, &terms.salt, &terms.log_offset,
                          &terms.block_count, &terms.allocated_length,
                          &terms.allocated_batch_bytes_max, &terms.length_max, &PyDict_Type,
                          &terms.changed, &terms.page_that_lacks, &length, &given))
        return NULL;
    PyObject *pieces = PySequence_Tuple(given);
    if (!pieces)
        return NULL;
    Append append;
    append.count = 0;
    append.is_refused = false;
    append.start = length;
    PyObject *result = carry_out(&append, &terms, pieces);
    for (int index = 0; index < append.count; index++)
        Py_DECREF(append.blocks[index].page);
    Py_DECREF(pieces);
    return result;
}

static PyMethodDef functions[] = {
    {"lacking", lacking, METH_VARARGS, NULL},
    {"append", append, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_append",
    .m_size = -1,
    .m_methods = functions,
};

static PyObject *import_from(const char *module_name, const char *name)
{
    PyObject *module = PyImport_ImportModule(module_name);
    PyObject *found = module ? PyObject_GetAttrString(module, name) : NULL;
    Py_XDECREF(module);
    return found;
}

PyMODINIT_FUNC PyInit__append(void)
{
    crc32c = import_from("crc32c", "crc32c");
    sync_failed = crc32c ? import_from("nbdserver.linux.shortage", "SyncFailed") : NULL;
    return sync_failed ? PyModule_Create(&definition) : NULL;
}
