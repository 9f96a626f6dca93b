/* Moves the monotonic clock of a process on by the seconds in the file $MOUNTED_TIME_FILE.
 *
 * libfaketime can shift that clock too, but leaves the deadlines of futexes as they are, so the
 * kernel would never end a timed wait. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *shared_offset;

__attribute__((constructor)) static void map_offset(void) {
    int file = open(getenv("MOUNTED_TIME_FILE"), O_RDONLY | O_CLOEXEC);
    void *mapping = mmap(NULL, sizeof *shared_offset, PROT_READ, MAP_SHARED, file, 0);
    if (mapping == MAP_FAILED)
        abort();
    shared_offset = mapping;
    close(file);
}

static int64_t offset(void) {
    return shared_offset ? *shared_offset : 0;
}

static struct timespec real_deadline(const struct timespec *deadline) {
    struct timespec real = {deadline->tv_sec - offset(), deadline->tv_nsec};
    return real.tv_sec < 0 ? (struct timespec){0} : real;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*next)(clockid_t, struct timespec *);
    if (!next)
        next = dlsym(RTLD_NEXT, "clock_gettime");

    int result = next(clock, time);
    if (result == 0 && clock == CLOCK_MONOTONIC)
        time->tv_sec += offset();
    return result;
}

long syscall(long number, ...) {
    static long (*next)(long, ...);
    if (!next)
        next = dlsym(RTLD_NEXT, "syscall");

    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int position = 0; position < 6; position++)
        arguments[position] = va_arg(list, long);
    va_end(list);

    struct timespec deadline;
    int operation = (int)arguments[1] & ~FUTEX_PRIVATE_FLAG;
    if (number == SYS_futex && operation == FUTEX_WAIT_BITSET && arguments[3]) {
        deadline = real_deadline((const struct timespec *)arguments[3]);
        arguments[3] = (long)&deadline;
    }
    return next(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
