/* Makes 4 KiB of one file unreadable for a program that preloads this.
 *
 * BAD_SECTOR is "DEVICE INODE OFFSET". A file that replaces the damaged one has another inode, as long as
 * the test keeps the old one open. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { SECTOR_BYTES = 4096, AT_POSITION = -1 };

static unsigned long device;
static unsigned long inode;
static long sector;

__attribute__((constructor)) static void read_setting(void) {
    const char *setting = getenv("BAD_SECTOR");
    if (!setting || sscanf(setting, "%lu %lu %ld", &device, &inode, &sector) != 3) {
        abort();
    }
}

static int fails(int descriptor, off64_t offset, size_t length) {
    struct stat file;
    if (fstat(descriptor, &file) != 0 || file.st_dev != device || file.st_ino != inode) {
        return 0;
    }

    if (offset == AT_POSITION) {
        offset = lseek(descriptor, 0, SEEK_CUR);
    }
    if (offset >= sector + SECTOR_BYTES || offset + (off64_t)length <= sector) {
        return 0;
    }
    errno = EIO;
    return 1;
}

ssize_t read(int descriptor, void *buffer, size_t length) {
    return fails(descriptor, AT_POSITION, length) ? -1 : syscall(SYS_read, descriptor, buffer, length);
}

ssize_t pread64(int descriptor, void *buffer, size_t length, off64_t offset) {
    return fails(descriptor, offset, length) ? -1 : syscall(SYS_pread64, descriptor, buffer, length, offset);
}
