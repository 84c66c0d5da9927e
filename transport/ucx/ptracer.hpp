// Who may read a rank's memory where Linux's security module Yama allows that only to a process's
// ancestors. Whoever may read it may also attach a debugger.
#pragma once

namespace tersum::transport {

/// Lets the descendants of this rank's launcher read its memory, if other ranks are among them. A
/// rank that no known launcher has started admits nobody: a shell, sshd or init has descendants
/// outside the job.
void admit_the_job();

/// Whether Yama asks a process to name those who may read its memory.
bool yama_asks_for_permission();

}  // namespace tersum::transport
