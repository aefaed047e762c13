// Lets the wall clock of a program jump, loaded into it by LD_PRELOAD: its gettimeofday is off by the microseconds that stand
// in the file that CHAOS_CLOCK names.
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>

static volatile const int64_t *offset;

__attribute__((constructor)) static void begin(void) {
  const char *name = getenv("CHAOS_CLOCK");
  int file = name ? open(name, O_RDONLY | O_CLOEXEC) : -1;
  void *page = file < 0 ? MAP_FAILED : mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
  if (page != MAP_FAILED) offset = page;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
  (void)zone;
  struct timespec real;
  clock_gettime(CLOCK_REALTIME, &real);
  int64_t us = real.tv_sec * 1000000LL + real.tv_nsec / 1000 + (offset ? *offset : 0);
  now->tv_sec = us / 1000000;
  now->tv_usec = us % 1000000;
  return 0;
}
