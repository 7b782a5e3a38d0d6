// Gives Linux the rule of macOS and FreeBSD for creation times: setting a file's modification time to before its
// creation time lowers the creation time too. `.ci/run bsd_rules` preloads this library into the tests.
//
// The lowered times last as long as the process.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdlib.h>
#include <sys/stat.h>

struct lowered_file {
    struct statx original;
    struct statx_timestamp created;
    struct lowered_file *next;
};

static struct lowered_file *lowered_files; // the latest change first
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;

static bool is_before(struct statx_timestamp a, struct statx_timestamp b) {
    return a.tv_sec < b.tv_sec || (a.tv_sec == b.tv_sec && a.tv_nsec < b.tv_nsec);
}

static bool is_same_file(const struct statx *a, const struct statx *b) {
    return a->stx_dev_major == b->stx_dev_major && a->stx_dev_minor == b->stx_dev_minor && a->stx_ino == b->stx_ino &&
           a->stx_btime.tv_sec == b->stx_btime.tv_sec && a->stx_btime.tv_nsec == b->stx_btime.tv_nsec;
}

static struct statx_timestamp creation_time(const struct statx *status) {
    pthread_mutex_lock(&mutex);
    const struct lowered_file *file = lowered_files;
    pthread_mutex_unlock(&mutex);
    while (file && !is_same_file(&file->original, status)) file = file->next;
    return file ? file->created : status->stx_btime;
}

static int linux_statx(int directory, const char *path, int flags, unsigned mask, struct statx *status) {
    typeof(statx) *next = dlsym(RTLD_NEXT, "statx");
    return next(directory, path, flags, mask, status);
}

int statx(int directory, const char *path, int flags, unsigned mask, struct statx *status) {
    int result = linux_statx(directory, path, flags, mask, status);
    if (result == 0) status->stx_btime = creation_time(status);
    return result;
}

int futimens(int descriptor, const struct timespec times[2]) {
    typeof(futimens) *next = dlsym(RTLD_NEXT, "futimens");
    if (next(descriptor, times) != 0) return -1;
    struct statx status;
    if (linux_statx(descriptor, "", AT_EMPTY_PATH, STATX_BASIC_STATS | STATX_BTIME, &status) != 0) return -1;
    if (!is_before(status.stx_mtime, creation_time(&status))) return 0;

    struct lowered_file *file = malloc(sizeof *file);
    if (!file) return -1;
    pthread_mutex_lock(&mutex);
    *file = (struct lowered_file){.original = status, .created = status.stx_mtime, .next = lowered_files};
    lowered_files = file;
    pthread_mutex_unlock(&mutex);
    return 0;
}
