// What the two kernels share: tensors, attributes, process sets, and the end of a run.
#pragma once

#include <map>
#include <memory>
#include <mutex>
#include <stdexcept>
#include <string>
#include <vector>

#include "libraries.hpp"

/// For the functions that Python calls, in _operator/native.py.
#define TERSUM_FOR_PYTHON extern "C" [[gnu::visibility("default")]]

namespace tersum::tensorflow {

/// An error that the node raises.
struct KernelError : std::runtime_error {
  KernelError(Failure kind, const std::string& message)
      : std::runtime_error(message), failure(kind) {}
  Failure failure;
};

/// Throws what stands for `code` of the library, unless that is TERSUM_OK. Without a `message` it
/// takes this thread's last one.
void check(int code, const char* message = nullptr);

struct Deleter {
  void operator()(Status* status) const { tf.DeleteStatus(status); }
  void operator()(Tensor* tensor) const { tf.DeleteTensor(tensor); }
  void operator()(tersum_work_t* work) const { library.work_free(work); }
};
template <class T>
using Owned = std::unique_ptr<T, Deleter>;

using Shape = std::vector<std::size_t>;
Shape shape_of(const Tensor* tensor);
/// `dtype` is TensorFlow's code.
Owned<Tensor> allocate(int dtype, const Shape& shape);
Owned<Tensor> copy_of(const void* data, int dtype, const Shape& shape);
/// The elements of a tensor whose dtype is T.
template <class T>
std::vector<T> values_of(const Owned<Tensor>& tensor) {
  const auto* first = static_cast<const T*>(tf.TensorData(tensor.get()));
  const std::size_t count = tf.TensorByteSize(tensor.get()) / sizeof(T);
  return {first, first + count};
}

std::string text_attribute(Construction* node, const char* name);
int int_attribute(Construction* node, const char* name);
std::vector<std::int32_t> list_attribute(Construction* node, const char* name);

/// One run of a node. TensorFlow waits for it until end() or fail(), which any thread may call.
class Run {
 public:
  Run(Context* context, Done done) : context_(context), done_(std::move(done)) {}

  Context* context() const { return context_; }
  /// TensorFlow neither frees nor reuses the memory while the result lives.
  Owned<Tensor> input(int index) const;
  void set_output(int index, const Tensor* tensor) const;
  void end() const { done_(); }
  void fail(Failure failure, const char* message) const;

  /// Calls `function`. If that throws, the run fails with its error, and the result is false.
  template <class Function>
  bool attempt(Function&& function) const noexcept {
    try {
      function();
      return true;
    } catch (const KernelError& error) {
      fail(error.failure, error.what());
    } catch (const std::exception& error) {
      fail(Failure::Unknown, error.what());
    }
    return false;
  }

 private:
  Context* context_;
  Done done_;  // A copy, since TensorFlow's own lies on the stack of the kernel's caller.
};

/// By name, how many calls have succeeded since the last join().
struct Successes {
  using Counts = std::map<std::string, std::int64_t>;
  Counts lasting;
  /// Of the names that eager calls were given. One is forgotten after thousands of others.
  Counts recent, older;
};

/// A process set of which this rank is a member.
struct ProcessSet {
  tersum_named_t* calls = nullptr;
  std::vector<int> ranks;  ///< in the whole job
  std::size_t own = 0;     ///< this rank's index in `ranks`
  Successes successes;
};

/// The process sets of the present job, by their ids. Nodes look theirs up in each run, so a graph
/// outlives a job.
struct Job {
  /// Held while a call starts, so that its set is not closed meanwhile.
  std::recursive_mutex mutex;
  std::map<int, std::shared_ptr<ProcessSet>> sets;

  /// Hold `mutex`. Throws if there is no job, or if this rank is in no such set.
  std::shared_ptr<ProcessSet> find(int id) const;
};
Job& job();

/// What TensorFlow needs to know of an operation.
struct Operation {
  const char* name;
  std::vector<const char*> attributes, inputs, outputs;
  void* (*create)(Construction*);
  void (*compute)(void*, Context*, Done*);
  void (*destroy)(void*);
};
Operation collective_operation();
Operation host_operation();

}  // namespace tersum::tensorflow
