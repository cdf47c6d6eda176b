/* The system calls of the hot path that Python reaches only at a high cost.
 *
 * calls.py has the same functions in Python, and their documentation. Nothing is decided here.
 */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum { IO_URING_ENTER = 426, PIECES_MAX = 1024 };

/* struct io_uring_sqe and struct io_uring_cqe. Old kernel headers lack them. */
typedef struct {
    uint8_t opcode, flags;
    uint16_t priority;
    int32_t fd;
    uint64_t offset, address;
    uint32_t length, operation_flags;
    uint64_t tag, rest[3];
} Sqe;

typedef struct {
    uint64_t tag;
    int32_t result;
    uint32_t flags;
} Cqe;

/* Convert exactly `wanted` arguments. Return 0 with an exception set if that fails. */
static int take_numbers(PyObject *const *args, Py_ssize_t count, Py_ssize_t wanted, uint64_t *to)
{
    if (count != wanted) {
        PyErr_Format(PyExc_TypeError, "%zd arguments are needed", wanted);
        return 0;
    }
    for (Py_ssize_t at = 0; at < count; at++) {
        to[at] = PyLong_AsUnsignedLongLong(args[at]);
        if (to[at] == UINT64_MAX && PyErr_Occurred())
            return 0;
    }
    return 1;
}

static PyObject *boot_time_s(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(unused))
{
    struct timespec now;
    if (clock_gettime(CLOCK_BOOTTIME, &now))
        return PyErr_SetFromErrno(PyExc_OSError);
    return PyFloat_FromDouble(now.tv_sec + now.tv_nsec * 1e-9);
}

static PyObject *sync_range(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count)
{
    uint64_t given[4];
    int error;
    if (!take_numbers(args, count, 4, given))
        return NULL;
    Py_BEGIN_ALLOW_THREADS
    error = sync_file_range(given[0], given[1], given[2], given[3]) ? errno : 0;
    Py_END_ALLOW_THREADS
    return PyLong_FromLong(error);
}

static PyObject *
known_size_bytes(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count)
{
    uint64_t fd;
    struct statx known;
    struct stat asked;
    long long size = -1;
    if (!take_numbers(args, count, 1, &fd))
        return NULL;
    Py_BEGIN_ALLOW_THREADS
    if (!statx(fd, "", AT_EMPTY_PATH | AT_STATX_DONT_SYNC, STATX_SIZE, &known) &&
        known.stx_mask & STATX_SIZE)
        size = known.stx_size;
    else if (!fstat(fd, &asked))
        size = asked.st_size;
    Py_END_ALLOW_THREADS
    return size < 0 ? PyErr_SetFromErrno(PyExc_OSError) : PyLong_FromLongLong(size);
}

static PyObject *count_or_error(ssize_t count)
{
    return count < 0 ? PyErr_SetFromErrno(PyExc_OSError) : PyLong_FromSsize_t(count);
}

static PyObject *send_pieces(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count)
{
    uint64_t fd;
    if (count != 2 || !PyList_Check(args[1]))
        return PyErr_Format(PyExc_TypeError, "a descriptor and a list are needed");
    if (!take_numbers(args, 1, 1, &fd))
        return NULL;
    Py_ssize_t wanted = Py_MIN(PyList_GET_SIZE(args[1]), PIECES_MAX), held = 0;
    Py_buffer views[wanted + 1];
    struct iovec vector[wanted + 1];
    PyObject *result = NULL;
    for (; held < wanted; held++) {
        PyObject *piece = PyList_GetItem(args[1], held);
        if (!piece || PyObject_GetBuffer(piece, &views[held], PyBUF_SIMPLE))
            break;
        vector[held] = (struct iovec){views[held].buf, views[held].len};
    }
    if (held == wanted) {
        ssize_t sent;
        Py_BEGIN_ALLOW_THREADS
        sent = sendmsg(fd, &(struct msghdr){.msg_iov = vector, .msg_iovlen = held}, MSG_NOSIGNAL);
        Py_END_ALLOW_THREADS
        result = count_or_error(sent);
    }
    while (held)
        PyBuffer_Release(&views[--held]);
    return result;
}

/* Take a buffer that has the bytes up to `end`. Return 0 with an exception set if it lacks them. */
static int take_part(PyObject *buffer, int flags, uint64_t start, uint64_t end, Py_buffer *view)
{
    if (PyObject_GetBuffer(buffer, view, flags))
        return 0;
    if (start <= end && end <= (uint64_t)view->len)
        return 1;
    PyBuffer_Release(view);
    PyErr_SetString(PyExc_ValueError, "the range is not inside the buffer");
    return 0;
}

static PyObject *receive_into(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count)
{
    uint64_t given[3];
    Py_buffer view;
    ssize_t got;
    if (!take_numbers(args, count - 1, 3, given) ||
        !take_part(args[3], PyBUF_WRITABLE, given[1], given[2], &view))
        return NULL;
    Py_BEGIN_ALLOW_THREADS
    got = recv(given[0], (char *)view.buf + given[1], given[2] - given[1], 0);
    Py_END_ALLOW_THREADS
    PyObject *result = count_or_error(got);
    PyBuffer_Release(&view);
    return result;
}

static PyObject *copy_into(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count)
{
    uint64_t start;
    Py_buffer source, target;
    if (!take_numbers(args, count - 2, 1, &start) || !take_part(args[2], PyBUF_SIMPLE, 0, 0, &source))
        return NULL;
    uint64_t end = start + source.len;
    int fits = take_part(args[1], PyBUF_WRITABLE, start, end, &target);
    if (fits) {
        memmove((char *)target.buf + start, source.buf, source.len);
        PyBuffer_Release(&target);
    }
    PyBuffer_Release(&source);
    return fits ? PyLong_FromUnsignedLongLong(end) : NULL;
}

static PyObject *first_bytes(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count)
{
    uint64_t length;
    Py_buffer view;
    if (!take_numbers(args, count - 1, 1, &length) || !take_part(args[1], PyBUF_SIMPLE, 0, length, &view))
        return NULL;
    PyObject *result = PyBytes_FromStringAndSize(view.buf, length);
    PyBuffer_Release(&view);
    return result;
}

typedef struct {
    PyObject_HEAD
    /* They keep both mappings from being closed. `sqes.obj` is NULL unless all is usable. */
    Py_buffer rings, sqes;
    int ring_fd, file_fd;
    uint32_t *shared_sq_tail, *cq_head, *cq_tail;
    uint32_t sq_tail, sq_mask, cq_mask;
    Cqe *cqes;
} Queues;

static PyObject *queues_close(Queues *self, PyObject *Py_UNUSED(unused))
{
    PyBuffer_Release(&self->sqes);
    PyBuffer_Release(&self->rings);
    Py_RETURN_NONE;
}

static void queues_dealloc(Queues *self)
{
    Py_DECREF(queues_close(self, NULL));
    Py_TYPE(self)->tp_free(self);
}

static PyObject *queues_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords))
{
    unsigned sq_tail, cq_head, cq_tail, cqes, cq_entries;
    Queues *self = (Queues *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    if (!PyArg_ParseTuple(args, "iiw*w*(IIIII)", &self->ring_fd, &self->file_fd, &self->rings,
                          &self->sqes, &sq_tail, &cq_head, &cq_tail, &cqes, &cq_entries)) {
        Py_DECREF(self);
        return NULL;
    }
    uint64_t last_word = Py_MAX(sq_tail, Py_MAX(cq_head, cq_tail)), size = self->rings.len;
    if (last_word + 4 > size || !cq_entries || cqes + (uint64_t)cq_entries * sizeof(Cqe) > size ||
        (size_t)self->sqes.len < sizeof(Sqe)) {
        Py_DECREF(self);
        return PyErr_Format(PyExc_ValueError, "the layout does not fit the mappings");
    }
    char *base = self->rings.buf;
    self->shared_sq_tail = (uint32_t *)(base + sq_tail);
    self->cq_head = (uint32_t *)(base + cq_head);
    self->cq_tail = (uint32_t *)(base + cq_tail);
    self->cqes = (Cqe *)(base + cqes);
    self->sq_mask = self->sqes.len / sizeof(Sqe) - 1;
    self->cq_mask = cq_entries - 1;
    return (PyObject *)self;
}

static int is_open(Queues *self)
{
    if (!self->sqes.obj)
        PyErr_SetString(PyExc_ValueError, "the queues are closed");
    return self->sqes.obj != NULL;
}

static PyObject *queues_put(Queues *self, PyObject *const *args, Py_ssize_t count)
{
    uint64_t given[7];
    if (!is_open(self) || !take_numbers(args, count, 7, given))
        return NULL;
    ((Sqe *)self->sqes.buf)[self->sq_tail++ & self->sq_mask] = (Sqe){
        .opcode = given[0],
        .flags = given[1],
        .fd = self->file_fd,
        .offset = given[2],
        .address = given[3],
        .length = given[4],
        .operation_flags = given[5],
        .tag = given[6],
    };
    Py_RETURN_NONE;
}

static PyObject *queues_enter(Queues *self, PyObject *const *args, Py_ssize_t count)
{
    uint64_t wanted;
    long taken;
    if (!is_open(self) || !take_numbers(args, count, 1, &wanted))
        return NULL;
    __atomic_store_n(self->shared_sq_tail, self->sq_tail, __ATOMIC_RELEASE);
    Py_BEGIN_ALLOW_THREADS
    taken = syscall(IO_URING_ENTER, (long)self->ring_fd, (long)wanted, 0L, 0L, 0L, 0L);
    taken = taken < 0 ? -errno : taken;
    Py_END_ALLOW_THREADS
    return PyLong_FromLong(taken);
}

static PyObject *queues_reap(Queues *self, PyObject *Py_UNUSED(unused))
{
    if (!is_open(self))
        return NULL;
    uint32_t head = *self->cq_head, tail = __atomic_load_n(self->cq_tail, __ATOMIC_ACQUIRE);
    PyObject *ended = PyList_New(tail - head);
    for (uint32_t at = 0; ended && at != tail - head; at++) {
        Cqe *cqe = &self->cqes[(head + at) & self->cq_mask];
        PyObject *tag = PyLong_FromUnsignedLongLong(cqe->tag), *result = PyLong_FromLong(cqe->result);
        PyObject *pair = tag && result ? PyTuple_Pack(2, tag, result) : NULL;
        Py_XDECREF(tag);
        Py_XDECREF(result);
        if (pair)
            PyList_SET_ITEM(ended, at, pair);
        else
            Py_CLEAR(ended);
    }
    if (ended)
        __atomic_store_n(self->cq_head, tail, __ATOMIC_RELEASE);
    return ended;
}

#define CALL(function) (PyCFunction)(void (*)(void))(function)

static PyMethodDef queues_methods[] = {
    {"put", CALL(queues_put), METH_FASTCALL, NULL},
    {"enter", CALL(queues_enter), METH_FASTCALL, NULL},
    {"reap", CALL(queues_reap), METH_NOARGS, NULL},
    {"close", CALL(queues_close), METH_NOARGS, NULL},
    {NULL},
};

static PyTypeObject queues_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "nbdserver.linux._calls.Queues",
    .tp_basicsize = sizeof(Queues),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = queues_new,
    .tp_dealloc = (destructor)queues_dealloc,
    .tp_methods = queues_methods,
};

static PyMethodDef functions[] = {
    {"boot_time_s", boot_time_s, METH_NOARGS, NULL},
    {"sync_range", CALL(sync_range), METH_FASTCALL, NULL},
    {"known_size_bytes", CALL(known_size_bytes), METH_FASTCALL, NULL},
    {"send_pieces", CALL(send_pieces), METH_FASTCALL, NULL},
    {"receive_into", CALL(receive_into), METH_FASTCALL, NULL},
    {"copy_into", CALL(copy_into), METH_FASTCALL, NULL},
    {"first_bytes", CALL(first_bytes), METH_FASTCALL, NULL},
    {NULL},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_calls",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__calls(void)
{
    PyObject *module = PyModule_Create(&definition);
    if (module && PyModule_AddType(module, &queues_type))
        Py_CLEAR(module);
    return module;
}
