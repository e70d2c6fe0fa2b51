// Preloaded by bench.sh to make every sync take 2 ms longer. The text of the benchmark page, in
// crates/tools/perf/src/bench/page.md.in, states this delay.
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

static int sync_and_sleep(long call, int fd) {
    if (syscall(call, fd) != 0) return -1;
    usleep(2000);
    return 0;
}

int fsync(int fd) { return sync_and_sleep(SYS_fsync, fd); }
int fdatasync(int fd) { return sync_and_sleep(SYS_fdatasync, fd); }
