/* For LD_PRELOAD: opening an object of the tier for reading takes 50 ms, as a GET of a bucket does. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int slow_open(const char *path, int flags, mode_t mode) __asm__("open64");

int slow_open(const char *path, int flags, mode_t mode) {
    if ((flags & O_ACCMODE) == O_RDONLY && strstr(path, "/tier/") && strstr(path, "/000")) usleep(50000);
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
