// The operation TersumCollective: a named call. No thread waits while it is pending.
#include <algorithm>
#include <array>
#include <atomic>
#include <numeric>
#include <utility>

#include "kernel.hpp"

namespace tersum::tensorflow {
namespace {

constexpr int kJoin = -1;  // a kind beside those of tersum_named_kind_t
constexpr std::size_t kRecentNames = 4096;
enum Input : int { kOrigin, kScales, kSplits, kFirstTensor };
enum Output : int { kTicket, kRows, kFirstResult };

using Observer = void (*)(const char* name, int kind, tersum_work_t* work);
std::atomic<Observer> observer;

/// Returns the nodes of the functions into which TensorFlow has inlined `node`, as " in a/b".
std::string callers_of(Construction* node) {
  const Text text = tf.OpKernelConstruction_GetName(node);
  const std::string name(text.data, text.size);
  const std::size_t last = name.rfind("PartitionedCall");
  return last == std::string::npos ? "" : " in " + name.substr(0, name.find('/', last));
}

struct Node {
  explicit Node(Construction* node)
      : call(text_attribute(node, "call")),
        suffix(text_attribute(node, "suffix")),
        compressor(text_attribute(node, "compressor")),
        kind(int_attribute(node, "kind")),
        option(int_attribute(node, "option")),
        process_set(int_attribute(node, "process_set")),
        per_iteration(int_attribute(node, "per_iteration") != 0),
        has_eager_name(int_attribute(node, "N") != 0),
        dtypes(list_attribute(node, "dtypes")) {
    if (int_attribute(node, "per_caller") != 0) suffix += callers_of(node);
  }

  std::string call, suffix, compressor;
  int kind;
  int option;  // the reduction, the root as a rank of the whole job, or join()'s `everything`
  int process_set;
  bool per_iteration, has_eager_name;
  std::vector<std::int32_t> dtypes;
};

/// A call from its start until TensorFlow has its results.
class Call {
 public:
  Call(const Node& node, Run run) : node_(node), run_(std::move(run)) {}

  /// It deletes itself when it has ended.
  static void start(std::unique_ptr<Call> call) {
    if (!call->run_.attempt([&] { call->submit(); })) return;
    if (const Observer observe = observer.load(); observe != nullptr && call->node_.kind != kJoin)
      observe(call->name_.c_str(), call->node_.kind, call->work_.get());
    // Not on the engine's thread, since TensorFlow may run further nodes in the callback.
    tersum_work_t* work = call->work_.get();
    Call* const own = call.release();
    if (library.work_then(work, on_end, own) != TERSUM_OK)  // There is no other thread.
      library.work_on_complete(work, on_end, own);
  }

 private:
  static void on_end(void* context, int code, const char* message) {
    std::unique_ptr<Call> call(static_cast<Call*>(context));
    const Run run = call->run_;
    if (!run.attempt([&] { check(code, message), call->deliver(); })) return;
    call.reset();  // So the nodes that follow can reuse its memory.
    run.end();
  }

  bool keeps_shapes() const {
    return node_.kind == TERSUM_NAMED_ALL_REDUCE || node_.kind == TERSUM_NAMED_ADASUM ||
           node_.kind == TERSUM_NAMED_BROADCAST;
  }

  void submit() {
    const auto origin = values_of<std::int64_t>(run_.input(kOrigin));
    number_ = origin.at(0);
    name_ = node_.call + eager_name() + (number_ > 1 ? "#" + std::to_string(number_) : "") +
            node_.suffix;
    if (node_.per_iteration)
      name_ += " in iteration " + std::to_string(tf.GetIterId(run_.context())) + " of loop " +
               std::to_string(tf.GetFrameId(run_.context()));
    const std::vector<tersum_named_tensor_t> tensors = take_tensors();
    const auto scales = values_of<double>(run_.input(kScales));
    const auto splits = values_of<std::int64_t>(run_.input(kSplits));
    const Shape rows(splits.begin(), splits.end());
    // Eager calls share a name. So a gradient also says to which of them it belongs.
    const std::string remark =
        origin.size() > 1 ? "the gradient of call " + std::to_string(origin[1]) + " of that name"
                          : "";
    tersum_named_call_t call{};
    call.size = sizeof(call);
    call.name = name_.c_str();
    call.kind = node_.kind;
    call.tensors = tensors.data();
    call.count = tensors.size();
    call.pre_scale = scales.at(0);
    call.post_scale = scales.at(1);
    call.splits = rows.empty() ? nullptr : rows.data();
    call.remark = remark.c_str();
    call.compressor = node_.compressor.c_str();
    const std::lock_guard lock(job().mutex);
    set_ = job().find(node_.process_set);
    check_splits(splits);
    const bool is_broadcast = node_.kind == TERSUM_NAMED_BROADCAST;
    call.root = is_broadcast ? root() : 0;
    call.op = is_broadcast ? TERSUM_SUM : node_.option;
    tersum_work_t* work = nullptr;
    check(node_.kind == kJoin ? library.named_join(set_->calls, node_.option, &work)
                              : library.named_start(set_->calls, &call, &work));
    work_.reset(work);
  }

  std::string eager_name() const {
    if (!node_.has_eager_name) return {};
    const int index = kFirstTensor + static_cast<int>(node_.dtypes.size());
    const auto letters = values_of<char>(run_.input(index));
    return {letters.begin(), letters.end()};
  }

  std::vector<tersum_named_tensor_t> take_tensors() {
    std::vector<tersum_named_tensor_t> tensors;
    shapes_.reserve(node_.dtypes.size());
    for (const std::int32_t dtype : node_.dtypes) {
      const int index = kFirstTensor + static_cast<int>(inputs_.size());
      const Tensor* input = inputs_.emplace_back(run_.input(index)).get();
      Shape& shape = shapes_.emplace_back(shape_of(input));
      if (shape.empty() && node_.kind == TERSUM_NAMED_ALL_GATHER) shape = {1};
      void* output = nullptr;
      if (keeps_shapes())
        output = tf.TensorData(results_.emplace_back(allocate(tf.TensorType(input), shape)).get());
      tensors.push_back({tf.TensorData(input), output, dtype, shape.size(), shape.data()});
    }
    return tensors;
  }

  void check_splits(const std::vector<std::int64_t>& splits) const {
    const bool has_negative = std::ranges::any_of(splits, [](auto rows) { return rows < 0; });
    if (has_negative || (!splits.empty() && splits.size() != set_->ranks.size()))
      throw KernelError(Failure::InvalidArgument,
                        "alltoall: splits needs a count that is not negative for each of " +
                            std::to_string(set_->ranks.size()) + " ranks");
  }

  int root() const {
    const auto found = std::ranges::find(set_->ranks, node_.option);
    if (found == set_->ranks.end())
      throw KernelError(Failure::InvalidArgument, "broadcast from rank " +
                                                      std::to_string(node_.option) +
                                                      ": the process set has no such rank");
    return static_cast<int>(found - set_->ranks.begin());
  }

  void deliver() {
    const std::size_t size = set_->ranks.size();
    std::vector<std::int64_t> counts;
    for (std::size_t index = results_.size(); index < inputs_.size(); ++index)
      for (const std::size_t count : fetch_result(index))
        counts.push_back(static_cast<std::int64_t>(count));
    const std::array<std::int64_t, 3> values = {number_, count_success(), last_value()};
    const Owned<Tensor> ticket = copy_of(values.data(), kInt64, {values.size()});
    const Owned<Tensor> rows = copy_of(counts.data(), kInt64, {counts.size() / size, size});
    run_.set_output(kTicket, ticket.get());
    run_.set_output(kRows, rows.get());
    for (int index = kFirstResult; const Owned<Tensor>& result : results_)
      run_.set_output(index++, result.get());
  }

  /// Adds a result that the library has made memory for. Returns the rows of each rank.
  Shape fetch_result(std::size_t index) {
    Shape rows(set_->ranks.size()), shape = shapes_[index];
    void* data = nullptr;
    check(library.named_result(work_.get(), index, &data, rows.data()));
    shape.at(0) = node_.kind == TERSUM_NAMED_REDUCE_SCATTER ? rows[set_->own]
                                                            : std::reduce(rows.begin(), rows.end());
    results_.push_back(copy_of(data, tf.TensorType(inputs_[index].get()), shape));
    return rows;
  }

  /// Returns how many calls have had this name. All ranks count alike.
  std::int64_t count_success() const {
    const std::lock_guard lock(job().mutex);
    Successes& counts = set_->successes;
    if (node_.kind == kJoin) counts = {};  // A rank that has joined has missed calls.
    if (node_.per_iteration) return 0;
    if (!node_.has_eager_name) return ++counts.lasting[name_];
    if (counts.recent.size() >= kRecentNames) counts.older = std::exchange(counts.recent, {});
    counts.recent.insert(counts.older.extract(name_));
    return ++counts.recent[name_];
  }

  std::int64_t last_value() const {
    if (node_.kind != kJoin) return static_cast<std::int64_t>(set_->own);
    int rank = 0;
    check(library.named_last_joined(work_.get(), &rank));
    return rank;
  }

  const Node& node_;
  const Run run_;
  std::int64_t number_ = 0;
  std::string name_;
  std::shared_ptr<ProcessSet> set_;
  std::vector<Owned<Tensor>> inputs_, results_;
  std::vector<Shape> shapes_;
  Owned<tersum_work_t> work_;
};

}  // namespace

// per_iteration: for a loop whose iterations overlap. The name tells them apart.
// per_caller: for a backward function, which gets no number from its caller. The name tells the
//     callers apart.
// origin: the call's number among those of its name, or the ticket of the call whose gradient it is.
// eager_name: none, or the rest of the name after `call`. TensorFlow keeps a kernel for each value
//     of an attribute, and a program may name each eager call anew.
// ticket: that number; how often the name has been used; and this rank's index in the process set,
//     or after join() the rank that was last.
// rows: for each tensor that changes its shape, the rows of each rank.
Operation collective_operation() {
  return {
      "TersumCollective",
      {"call: string", "suffix: string", "kind: int", "option: int", "process_set: int",
       "per_iteration: int", "per_caller: int", "dtypes: list(int)", "T: list(type) >= 0",
       "compressor: string = 'none'", "N: int >= 0 = 0"},
      {"origin: int64", "scales: double", "splits: int64", "tensors: T", "eager_name: N * uint8"},
      {"ticket: int64", "rows: int64", "results: T"},
      [](Construction* node) -> void* { return new Node(node); },
      [](void* node, Context* context, Done* done) {
        Call::start(std::make_unique<Call>(*static_cast<Node*>(node), Run(context, *done)));
      },
      [](void* node) { delete static_cast<Node*>(node); }};
}

/// From now on `function` hears of each call that has started. It may be null.
TERSUM_FOR_PYTHON void tersum_tf_observe(Observer function) {
  observer = function;
}

}  // namespace tersum::tensorflow
