// The operation TersumHostCall: hands its inputs to Python, which gives it outputs at any later
// time. A thread of Python fetches the runs, so TensorFlow's threads never wait for the interpreter.
#include <algorithm>
#include <condition_variable>
#include <deque>

#include "kernel.hpp"

namespace tersum::tensorflow {
namespace {

enum HostInput : int { kTurn, kFirstInput };

struct HostNode {
  explicit HostNode(Construction* node)
      : call(text_attribute(node, "call")),
        function(int_attribute(node, "function")),
        process_set(int_attribute(node, "process_set")) {}

  std::string call;
  int function, process_set;
};

struct HostRun {
  const HostNode& node;
  Run run;
  Owned<tersum_work_t> meeting;
  int code = TERSUM_OK;  // the outcome of the meeting
  std::string message;
};

class Queue {
 public:
  void push(HostRun* run) {
    const std::lock_guard lock(mutex_);
    runs_.push_back(run);
    has_runs_.notify_one();
  }
  HostRun* pop() {
    std::unique_lock lock(mutex_);
    has_runs_.wait(lock, [this] { return !runs_.empty(); });
    HostRun* run = runs_.front();
    runs_.pop_front();
    return run;
  }

 private:
  std::mutex mutex_;
  std::condition_variable has_runs_;
  std::deque<HostRun*> runs_;
};

Queue& queue() {
  static Queue* const instance = new Queue;  // Python's thread waits in it until the process ends.
  return *instance;
}

void on_met(void* context, int code, const char* message) {
  auto* run = static_cast<HostRun*>(context);
  run->code = code;
  run->message = message;
  // A meeting that ends before it has its callback must not be overtaken by a later one.
  const std::lock_guard lock(job().mutex);
  queue().push(run);
}

/// A run with a turn is queued when it has met its peers at a barrier. Barriers end in the same
/// order on all ranks, so all ranks queue such runs in the same order.
void start(std::unique_ptr<HostRun>& run) {
  const std::int64_t turn = values_of<std::int64_t>(run->run.input(kTurn)).at(0);
  if (turn == 0) return queue().push(run.release());
  const std::string name = run->node.call + "#" + std::to_string(turn);
  tersum_named_call_t call{};
  call.size = sizeof(call);
  call.name = name.c_str();
  call.kind = TERSUM_NAMED_BARRIER;
  tersum_work_t* work = nullptr;
  const std::lock_guard lock(job().mutex);
  check(library.named_start(job().find(run->node.process_set)->calls, &call, &work));
  run->meeting.reset(work);
  library.work_on_complete(work, on_met, run.release());
}

void compute(void* node, Context* context, Done* done) {
  const Run run(context, *done);
  auto queued = std::make_unique<HostRun>(HostRun{*static_cast<HostNode*>(node), run, {}, {}, {}});
  run.attempt([&] { start(queued); });
}

}  // namespace

Operation host_operation() {
  return {"TersumHostCall",
          {"call: string", "function: int", "process_set: int", "Tin: list(type) >= 0",
           "Tout: list(type)"},
          {"turn: int64", "inputs: Tin"},
          {"outputs: Tout"},
          [](Construction* node) -> void* { return new HostNode(node); },
          compute,
          [](void* node) { delete static_cast<HostNode*>(node); }};
}

/// Blocks until a node runs. Gives the number of its function, and returns the run, which lasts
/// until tersum_tf_end().
TERSUM_FOR_PYTHON void* tersum_tf_next(int* function) {
  for (;;) {
    std::unique_ptr<HostRun> run(queue().pop());
    *function = run->node.function;
    if (run->run.attempt([&] { check(run->code, run->message.c_str()); })) return run.release();
  }
}

/// Returns an input of a run, or null. Free it with tersum_tf_free(). `facts` has room for 256
/// numbers, and gets the address of the elements, the dimensions and the shape.
TERSUM_FOR_PYTHON Tensor* tersum_tf_input(void* run, int index, std::size_t* facts) try {
  Owned<Tensor> tensor = static_cast<HostRun*>(run)->run.input(kFirstInput + index);
  const Shape shape = shape_of(tensor.get());
  if (shape.size() > 250) return nullptr;
  facts[0] = reinterpret_cast<std::size_t>(tf.TensorData(tensor.get()));
  facts[1] = shape.size();
  std::ranges::copy(shape, facts + 2);
  return tensor.release();
} catch (const std::exception&) {
  return nullptr;
}

TERSUM_FOR_PYTHON void tersum_tf_free(Tensor* tensor) {
  tf.DeleteTensor(tensor);
}

/// Returns a tensor with a copy of `data`, or null if there is no memory for it. `address` gets that
/// of its elements. Free it with tersum_tf_free().
TERSUM_FOR_PYTHON Tensor* tersum_tf_copy(const void* data, int dtype, const std::size_t* shape,
                                         std::size_t dimensions, void** address) try {
  Owned<Tensor> tensor = copy_of(data, dtype, {shape, shape + dimensions});
  *address = tf.TensorData(tensor.get());
  return tensor.release();
} catch (const std::exception&) {
  return nullptr;
}

/// The output shares the memory of `tensor`.
TERSUM_FOR_PYTHON void tersum_tf_set_output(void* run, int index, const Tensor* tensor) {
  static_cast<HostRun*>(run)->run.set_output(index, tensor);
}

/// Ends a run. It fails with TensorFlow's error `code` and `message`, unless `code` is 0.
TERSUM_FOR_PYTHON void tersum_tf_end(void* run, int code, const char* message) {
  const std::unique_ptr<HostRun> ended(static_cast<HostRun*>(run));
  if (code == 0) return ended->run.end();
  ended->run.fail(static_cast<Failure>(code), message);
}

}  // namespace tersum::tensorflow
