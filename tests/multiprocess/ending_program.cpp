// A rank that ends, forks or is killed in the way that its first argument names. The second one is
// the rank that does so; -1: all of them. The others wait for it and print what they hear. It ends
// with status 7, as a program that says something with its status, or by SIGALRM if it hangs.
#include <signal.h>
#include <spawn.h>
#include <sys/wait.h>
#include <unistd.h>

#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <functional>
#include <future>
#include <map>
#include <memory>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "tersum/tersum.h"
#include "tersum/tersum.hpp"

namespace {

using namespace tersum;

constexpr int kStatus = 7;
constexpr unsigned kHangSeconds = 60;
constexpr unsigned kLongestExit = 15;  // half of what exit() waits for others

Communicator world;  // never destroyed by hand
std::unique_ptr<GradientExchange> exchange;
std::vector<float> values(100'000, 1);

void say(const std::string& line) {
  std::printf("%s\n", line.c_str());
  std::fflush(stdout);
}

Gradient gradient(const char* key, std::size_t count) {
  Gradient gradient;
  gradient.key = key;
  gradient.count = count;
  return gradient;
}

Work sum(Communicator& c = world) {
  return c.all_reduce(values.data(), values.data(), values.size(), DType::Float32);
}

/// A work that the other ranks do nothing for.
Work never() {
  return world.receive(values.data(), 1, DType::Float32, (world.rank() + 1) % world.size());
}

/// What `function` throws, said.
void say_error(const std::function<void()>& function) {
  try {
    function();
    say("no error");
  } catch (const Error& error) {
    say(error.status().to_string());
  }
}

/// Never returns, as if something were computed for a long time.
[[noreturn]] void stay() {
  for (;;) ::pause();
}

struct CallsWhenDestroyed {
  ~CallsWhenDestroyed() {
    say_error([] { sum().wait(); });
    say_error([] { (void)world.split(0); });
    say_error([] { (void)Communicator::connect(); });
  }
};

/// Runs `child` in a forked process and waits for it.
void in_child(const std::function<int()>& child) {
  const pid_t pid = ::fork();
  if (pid == 0) {
    ::alarm(kHangSeconds);  // the parent's is not inherited
    std::exit(child());
  }
  int status = 0;
  ::waitpid(pid, &status, 0);
  say("child " + std::to_string(WIFEXITED(status) ? WEXITSTATUS(status) : -WTERMSIG(status)));
}

Config second_job() {
  Config config = Config::from_environment();
  config.root = std::getenv("SECOND_ROOT");
  return config;
}

int connect_anew() {
  world = Communicator::connect(second_job());
  for (int i = 0; i < 20; ++i) sum().wait();
  say("joined " + std::to_string(world.size()));
  return kStatus;
}

const std::map<std::string, std::function<int()>> kWays{
    {"return", [] { return kStatus; }},
    {"pending",
     [] {
       static const Work left = sum();
       return kStatus;
     }},
    {"exchange",
     [] {
       exchange->submit("a", values.data());
       return kStatus;
     }},
    {"thread",
     [] {
       std::thread([] { std::exit(kStatus); }).detach();
       never().wait();  // an error here would end the process with another status
       return 1;
     }},
    {"callback",
     [] {
       sum().on_complete([](const Status&) { std::exit(kStatus); });
       never().wait();
       return 1;
     }},
    {"callback-of-failure",
     [] {
       never().on_complete([](const Status&) { std::exit(kStatus); });
       world.abort("the reason of a test");
       stay();
       return 1;
     }},
    {"last-handle-in-callback",
     [] {
       std::promise<void> gone;
       auto last = std::make_shared<Communicator>(std::exchange(world, {}));
       const Work work = sum(*last);
       work.on_complete([&gone, last](const Status&) mutable {
         last.reset();
         gone.set_value();
       });
       last.reset();
       gone.get_future().wait();
       return kStatus;
     }},
    {"signal-handler",  // rank 0 is in its communicator's destructor until rank 1 has left
     [] {
       const int pid = ::getpid();
       int pids[2];
       world.all_gather(&pid, pids, 1, DType::Int32).wait();
       if (world.rank() == 0) {
         ::signal(SIGUSR1, [](int) {
           ::alarm(kLongestExit);
           std::exit(kStatus);
         });
         exchange.reset();
         world = {};
         return 1;
       }
       try {
         never().wait();  // a collective would fail earlier, as soon as the group has gone
       } catch (const Error& error) {
         if (error.status().code() != Code::PeerLost) say(error.status().to_string());
         ::kill(pids[0], SIGUSR1);
       }
       while (::kill(pids[0], 0) == 0) ::usleep(1000);
       return kStatus;
     }},
    {"busy",
     [] {
       for (int i = 0; i < 3; ++i)
         std::thread([c = world.split(0), mine = std::vector<float>(20'000)]() mutable {
           try {
             for (;;) c.all_reduce(mine.data(), mine.data(), mine.size(), DType::Float32).wait();
           } catch (const Error&) {  // the other rank was faster
           }
         }).detach();
       world.barrier().wait();
       return kStatus;
     }},
    {"connecting",
     [] {
       std::thread([config = second_job()]() mutable {
         config.size = 3;  // one never comes
         try {
           (void)Communicator::connect(config);
         } catch (const Error&) {  // the other rank was faster
         }
       }).detach();
       for (int i = 0; i < 100; ++i) sum().wait();
       return kStatus;
     }},
    {"calls-after-exit", [] { return kStatus; }},
    {"c-interface",
     [] {
       static tersum_comm_t* comm = nullptr;
       if (tersum_connect(nullptr, &comm) != TERSUM_OK) return 1;
       static tersum_work_t* work = nullptr;
       const tersum_call_options_t options = TERSUM_CALL_OPTIONS_INIT;
       tersum_all_reduce(comm, values.data(), values.data(), values.size(), TERSUM_FLOAT32,
                         TERSUM_SUM, &options, &work);
       return kStatus;
     }},
    {"quick-exit", []() -> int { std::quick_exit(kStatus); }},
    {"exit-without-handlers", []() -> int { ::_exit(kStatus); }},
    {"exception", []() -> int { throw std::runtime_error("not caught"); }},
    {"signal",
     [] {
       ::raise(SIGTERM);
       return 1;
     }},
    {"fork-exit",
     [] {
       in_child([] { return 3; });
       sum().wait();
       return kStatus;
     }},
    {"fork-drop",
     [] {
       in_child([] {
         exchange.reset();
         world = {};
         return 3;
       });
       sum().wait();
       return kStatus;
     }},
    {"fork-in-callback",
     [] {
       std::promise<pid_t> forked;
       auto pid = forked.get_future();
       std::atomic<bool> is_still = false;  // ASan's locks stay taken in a child
       const int peer = 1 - world.rank();
       world.receive(&values[0], 1, DType::Float32, peer).on_complete([&](const Status&) {
         while (!is_still) std::this_thread::yield();
         const pid_t child = ::fork();
         if (child != 0) forked.set_value(child);
       });
       world.barrier().wait();  // a work that had ended already would call back on this thread
       const Work sent = world.send(&values[1], 1, DType::Float32, peer);
       is_still = true;
       int status = 0;
       ::waitpid(pid.get(), &status, 0);
       sent.wait();
       say("child " + std::to_string(status));
       sum().wait();
       return kStatus;
     }},
    {"fork-call",
     [] {
       const Work pending = world.receive(values.data(), 1, DType::Float32, 1 - world.rank());
       in_child([&] {
         say_error([] { sum().wait(); });
         say_error([&] { pending.wait(); });
         say_error([] { exchange->submit("a", values.data()); });
         say_error([] { (void)world.split(0); });
         return 3;
       });
       world.barrier().wait();  // Or a fast rank would end the receive before the other has forked.
       world.send(values.data(), 1, DType::Float32, 1 - world.rank()).wait();
       pending.wait();
       sum().wait();
       return kStatus;
     }},
    {"fork-connect",
     [] {
       in_child(connect_anew);
       sum().wait();
       return kStatus;
     }},
    {"fork-busy",
     [] {
       Communicator other = world.split(0);
       std::thread busy([&other, mine = std::vector<float>(20'000)]() mutable {
         for (int i = 0; i < 300; ++i)
           other.all_reduce(mine.data(), mine.data(), mine.size(), DType::Float32).wait();
       });
       for (int i = 0; i < 3; ++i) in_child([] { return 3; });
       in_child(connect_anew);
       busy.join();
       sum().wait();
       return kStatus;
     }},
    {"child-lives-on",
     [] {
       if (::fork() == 0) {
         char byte = 0;
         (void)!::read(0, &byte, 1);  // until the test closes it
         ::_exit(0);
       }
       ::raise(SIGKILL);
       return 1;
     }},
    {"program-lives-on",
     [] {
       char name[] = "cat";  // until the test closes its input
       char* arguments[] = {name, nullptr};
       pid_t pid = 0;
       if (::posix_spawnp(&pid, name, nullptr, nullptr, arguments, environ) == 0) ::raise(SIGKILL);
       return 1;
     }},
};

}  // namespace

int main(int count, char** arguments) {
  if (count < 3) return 2;
  ::alarm(kHangSeconds);
  const std::string way = arguments[1];
  const int who = std::atoi(arguments[2]);
  if (way == "calls-after-exit") static const CallsWhenDestroyed made_before_connect;
  if (way != "c-interface") {
    world = Communicator::connect();
    exchange = std::make_unique<GradientExchange>(
        world, std::vector{gradient("a", values.size()), gradient("b", 1)});
  }
  if (who >= 0 && world.rank() != who) {
    say_error([] {
      for (;;) sum().wait();
    });
    return 0;
  }
  if (world.valid()) sum().wait();
  return kWays.at(way)();
}
