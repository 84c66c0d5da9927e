// For LD_PRELOAD: prints whom a process allows to debug it, and answers as a kernel with Yama does.
#include <stdarg.h>
#include <stdio.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

__attribute__((visibility("default"))) int prctl(int option, ...) {
  unsigned long values[4];
  va_list list;
  va_start(list, option);
  for (int i = 0; i < 4; ++i) values[i] = va_arg(list, unsigned long);
  va_end(list);
  if (option != PR_SET_PTRACER)
    return (int)syscall(SYS_prctl, option, values[0], values[1], values[2], values[3]);
  (void)dprintf(STDOUT_FILENO, "admits %ld\n", (long)values[0]);
  return 0;
}
