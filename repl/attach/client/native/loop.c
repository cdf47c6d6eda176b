/* The relay's native loop: it waits, takes turns, and returns at anything that is not ordinary. */

#include "relay.h"

#include <errno.h>
#include <poll.h>

enum { FUSE, SERVER, LINK, DESCRIPTORS };

/* Judge errno after a call on /dev/fuse. A request may have been withdrawn, or none may wait. */
enum stop after_fuse_error(void)
{
    if (errno == EAGAIN || errno == ENOENT)
        return STOP_NONE;
    PyErr_SetFromErrno(PyExc_OSError);
    return STOP_RAISE;
}

/* Judge the exception of a send or a receive. It stays set if the connection has failed. */
enum stop after_server_error(enum stop if_it_would_block)
{
    if (PyErr_ExceptionMatches(PyExc_BlockingIOError)) {
        PyErr_Clear();
        return if_it_would_block;
    }
    return PyErr_ExceptionMatches(PyExc_OSError) ? STOP_SERVER_FAILED : STOP_RAISE;
}

/* Return a boolean property of the TlsSocket: 0 without TLS, and -1 on an exception. */
int ask_tls(const struct loop *loop, const char *property)
{
    if (loop->tls == Py_None)
        return 0;
    PyObject *value = PyObject_GetAttrString(loop->tls, property);
    int is_true = value ? PyObject_IsTrue(value) : -1;
    Py_XDECREF(value);
    return is_true;
}

/* Wait for the kernel or the server, and serve what is ready. */
static enum stop take_turn(struct loop *loop)
{
    if (loop->has_lone_read && loop->after_read != Py_None) {
        PyObject *events = PyObject_CallNoArgs(loop->after_read);
        if (!events)
            return STOP_RAISE;
        Py_DECREF(events);
    }
    loop->has_lone_read = false;
    struct pollfd polled[DESCRIPTORS] = {
        [FUSE] = {.fd = loop->fuse_fd, .events = POLLIN},
        [SERVER] = {.fd = loop->server_fd, .events = POLLIN},
        [LINK] = {.fd = loop->link_fd, .events = POLLIN},
    };
    PyThreadState *thread = PyEval_SaveThread();
    int ready = poll(polled, DESCRIPTORS, -1);
    PyEval_RestoreThread(thread);
    if (ready < 0 || polled[LINK].revents)
        return STOP_OTHER_WORK;
    enum stop stop = polled[FUSE].revents ? take_requests(loop) : STOP_NONE;
    if (stop == STOP_NONE)
        stop = send_requests(loop);
    if (stop == STOP_NONE && polled[SERVER].revents)
        stop = take_replies(loop);
    return stop;
}

/* Clear the current exception and return it. Return None if there is none. */
static PyObject *take_exception(void)
{
    PyObject *type = NULL;
    PyObject *value = NULL;
    PyObject *traceback = NULL;
    PyErr_Fetch(&type, &value, &traceback);
    PyErr_NormalizeException(&type, &value, &traceback);
    Py_XDECREF(type);
    Py_XDECREF(traceback);
    return value ? value : Py_NewRef(Py_None);
}

/* Borrow the TLS session, if there is one. Return false on an exception. */
static bool open_session(struct loop *loop)
{
    if (loop->tls == Py_None)
        return true;
    PyObject *objects = PyObject_CallMethod(loop->tls, "session_objects", NULL);
    bool is_open = objects && tls_open(&loop->session, objects);
    Py_XDECREF(objects);
    return is_open;
}

/* The module's one function, which `NativeLoop` in __init__.py describes. */
static PyObject *run(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct loop loop = {0};
    if (!PyArg_ParseTuple(arguments, "(iii)OOOO!LO!w*(w*n)", &loop.fuse_fd, &loop.link_fd,
                          &loop.server_fd, &loop.send, &loop.tls, &loop.after_read, &PyDict_Type,
                          &loop.requests, &loop.free_bytes, &PyList_Type, &loop.unsent,
                          &loop.message, &loop.replies, &loop.held_bytes))
        return NULL;
    enum stop stop = open_session(&loop) ? STOP_NONE : STOP_RAISE;
    while (stop == STOP_NONE)
        stop = take_turn(&loop);
    tls_close(&loop.session);
    PyBuffer_Release(&loop.message);
    PyBuffer_Release(&loop.replies);
    if (stop == STOP_RAISE)
        return NULL;
    PyObject *failure = take_exception();
    return Py_BuildValue("inNnL", stop, loop.stop_bytes, failure, loop.held_bytes, loop.free_bytes);
}

static PyMethodDef functions[] = {
    {"run", run, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_relay", .m_methods = functions};

PyMODINIT_FUNC PyInit__relay(void)
{
    return PyModule_Create(&definition);
}
