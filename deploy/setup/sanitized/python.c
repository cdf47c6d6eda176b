/* A Python interpreter that is linked with the sanitizers' libraries. */

#include <Python.h>

int main(int count, char **arguments)
{
    /* Python's own allocator would hide the bounds and the lifetime of small objects. */
    setenv("PYTHONMALLOC", "malloc", 0);
    return Py_BytesMain(count, arguments);
}
