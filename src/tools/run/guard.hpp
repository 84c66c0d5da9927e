// Processes that watch each other, so that SIGKILL to one of them leaves nothing running.
#pragma once

#include <signal.h>

#include <array>
#include <optional>

namespace tersum::tools {

/// Signals that a job's user sends to tersum-run and means for the ranks.
inline constexpr std::array kForwarded = {SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGUSR2};
/// After so many of those that ask to end, the ranks are killed.
inline constexpr int kInterruptsToKill = 3;
/// Comes when whoever guards this process is gone: end all that you have started.
inline constexpr int kAbandoned = SIGALRM;

bool is_ignored(int signal) noexcept;

/// Blocks these and SIGCHLD, so that they can be waited for, and returns them. One of kForwarded that
/// is ignored, as under nohup, stays so.
sigset_t block_signals();

/// Goes on in a new process, where it returns nothing. The calling process hands it the signals
/// that it gets, waits for its end, ends whatever it has left running, and returns its exit code
/// (128 + signal if it was killed). If the calling process ends first, the new one gets kAbandoned.
/// A signal that is handed on has the number of guards that it has passed as its value.
/// It has a name and a process group of its own, so what is sent to the caller's does not hit it.
/// Only for processes without threads.
std::optional<int> guard();

}  // namespace tersum::tools
