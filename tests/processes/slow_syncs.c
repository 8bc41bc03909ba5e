// Makes each sync of a process take longer, by as many milliseconds as the file $SYNC_DELAY says.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static int sync_late(const char *name, int file) {
  unsigned ms = 0;
  FILE *delay = fopen(getenv("SYNC_DELAY"), "r");
  if (delay) {
    if (fscanf(delay, "%u", &ms) != 1) ms = 0;
    fclose(delay);
  }
  usleep(ms * 1000);
  return ((int (*)(int))dlsym(RTLD_NEXT, name))(file);
}

int fsync(int file) { return sync_late("fsync", file); }
int fdatasync(int file) { return sync_late("fdatasync", file); }
