// ModelSync: keeps the models of all ranks together with rarer, later or smaller meetings than one
// all-reduce in every step. docs/reference/sync.md says which method suits whom.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "tersum/communicator.hpp"
#include "tersum/gradient_exchange.hpp"

namespace tersum {

/// What ranks tell each other.
enum class SyncContent : std::uint8_t {
  /// In every step, before the update.
  Gradients,
  Parameters,
  /// How far the parameters are from where they were when ranks last met. These can be compressed.
  Deltas,
};

/// Who meets whom. neighbours() has the details.
enum class SyncGraph : std::uint8_t {
  All,
  Ring,         ///< the ranks before and after this one
  Torus,        ///< the four around it in a rectangle of ranks
  Exponential,  ///< those 1, 2, 4, 8, ... ranks away
  OnePeer,      ///< one of the latter at a time
  Groups,       ///< a row in a rectangle of ranks, then a column: two meetings average all
  Pairs,        ///< two at a time, whenever one of them is ready: nobody waits
  Server,       ///< no other rank, but parameter servers with a common model, whenever it is ready
};

/// What becomes of the parameters of ranks that meet.
enum class SyncMixing : std::uint8_t {
  /// Their average. Of deltas: the common model moves by their average, as the outer optimizer says,
  /// and parameters follow it.
  Average,
  /// Deltas of all. Parameters and common model draw each other nearer.
  Elastic,
  /// Parameters of neighbours. Each is sent with a weight, so that the average is right although
  /// messages are late.
  PushSum,
  /// Deltas of neighbours. Each rank goes some way towards what it knows of its neighbours.
  Consensus,
  /// Deltas of neighbours. Each rank has just the parameters that its neighbours know of.
  Replicas,
};

/// What of a model on a GPU is in host memory.
enum class SyncOffload : std::uint8_t {
  None,   ///< nothing
  Outer,  ///< the common model and its momentum; the GPU encodes the changes
  All,    ///< everything: ModelSync gets copies of the parameters in host memory
};

/// How models are kept together: a named method, whose values may be changed.
struct SyncPlan {
  /// "method:key=value,...|compressor;rules", as "diloco:steps=100|qint:bits=4+ef", or a preset, as
  /// "preset:hundredth". Error InvalidArgument says what is wrong, and names the nearest right word.
  SyncPlan(std::string_view spec);                                  // NOLINT: meant to convert
  SyncPlan(const char* spec) : SyncPlan(std::string_view(spec)) {}  // NOLINT
  SyncPlan(const std::string& spec) : SyncPlan(std::string_view(spec)) {}  // NOLINT

  SyncContent content = SyncContent::Parameters;
  SyncGraph graph = SyncGraph::All;
  SyncMixing mixing = SyncMixing::Average;
  /// From one meeting to the next.
  std::uint64_t steps = 1;
  /// The first steps average gradients, as "bsp" always does.
  std::uint64_t warmup = 0;
  /// Steps between the start of a meeting and the use of its result, at most `steps`. Meanwhile the
  /// ranks compute.
  /// With a Server any number: a rank that would have to wait goes on for up to so many steps. Ranks
  /// then meet unequally often: call average() before anything else that waits for all of them.
  std::uint64_t delay = 0;
  /// With a Server: how many meetings a rank may be ahead of the slowest one before it waits.
  /// ParameterOptions::kNoLimit: it never does.
  std::uint64_t staleness = 0;
  /// The model meets in so many parts, one after the other. Divides `steps`.
  std::uint64_t fragments = 1;
  // The outer optimizer of the common model: SGD.
  double rate = 1, momentum = 0;
  bool nesterov = false;
  /// Share of its own parameters that a rank keeps when the common model comes.
  double keep = 0;
  /// Consensus: how far a rank goes towards its neighbours.
  double gamma = 1;
  /// Share of what error feedback owes that stays until the next meeting.
  double memory = 1;
  /// Spec for deltas, or for gradients of "bsp". Empty: deltas travel as they are, gradients as
  /// TERSUM_COMPRESSOR says.
  std::string compressor;

  // The rest is for meetings of all ranks.
  /// Other compressors for some parameters: "*.embed*=qint:bits=8+ef; *.bias=none".
  std::string rules;
  /// Smaller parameters travel as they are. Empty: TERSUM_COMPRESS_MIN_BYTES.
  std::optional<std::size_t> min_bytes;
  /// The deltas of a matrix reach the compressor in square tiles with this side. 0: row by row.
  std::size_t tile = 0;
  /// See ExchangeOptions::over_senders.
  bool over_senders = false;
  /// In place of `keep`: what a rank has done during the delay comes on top of the common model.
  bool carry = false;
  /// Changes no result, and no checkpoint.
  SyncOffload offload = SyncOffload::All;
};

/// A named method, for lists.
struct SyncEntry {
  std::string name;
  /// One line: what it does.
  std::string help;
  /// What its specs may set: "steps", "delay", ...
  std::vector<std::string> parameters;
};
std::vector<SyncEntry> sync_entries();

/// With whom a rank averages. All shares are equal: 1 / (from.size() + 1).
struct Neighbours {
  std::vector<int> to, from;
};
/// Of `rank` at meeting 0, 1, 2, ... The shares of all ranks are a doubly stochastic matrix, so the
/// average of all models stays. Error InvalidArgument for Pairs and Server, which have no such order.
Neighbours neighbours(SyncGraph graph, int rank, int ranks, std::uint64_t meeting);

/// One tensor of the model, in host memory. Unless SyncPlan::offload is All, all of them may instead
/// be on the GPU that is current.
struct SyncParameter {
  /// Unique name: "conv1.weight".
  std::string key;
  /// fp32, fp16 or bf16; for "bsp" all that gradients may be.
  Elements data;
  /// Its gradient, of the same type, size and memory. Only for plans that average gradients.
  void* gradient = nullptr;
  /// The tensor's sizes, for compressors that look at them.
  std::vector<std::size_t> shape = {};
};

/// Counters since the start.
struct SyncStatistics {
  std::uint64_t steps = 0;
  /// Of this rank with others, a fragment's alone included. Not those for gradients.
  std::uint64_t meetings = 0;
  /// Bytes that this rank has sent.
  std::uint64_t sent_bytes = 0;
  /// Bytes that a dense fp32 all-reduce in every step would have sent.
  std::uint64_t dense_bytes = 0;
};

class ElasticJob;
class SyncState;

/// Keeps the models of all ranks together. A handle that is cheap to copy; one thread at a time.
///
///   tersum::ModelSync sync(communicator, {{"weight", weight}, {"bias", bias}}, "diloco:steps=100");
///   for (...) {
///     ...               // gradients of this rank's own samples
///     sync.before_update();
///     ...               // the optimizer changes weight and bias
///     sync.after_update();
///   }
///   sync.average();     // before the model is evaluated or saved
///
/// Parameters and gradients are read and written inside these calls alone; what travels meanwhile is a
/// copy. All ranks make the same calls. After an Error go on from a checkpoint.
class ModelSync {
 public:
  /// All ranks call it, with equal parameters and plans, or get Error Mismatch. Their parameters become
  /// those of rank 0. Blocks. The parameters' memory stays where it is while the handle lives.
  ModelSync(const Communicator& communicator, std::vector<SyncParameter> parameters,
            const SyncPlan& plan);
  /// In an elastic job, before its first step. Each sync round is a step of the job, and so is
  /// average(): call ElasticJob::begin_step() at the start, and when finished_step() says so. The
  /// state for newcomers must hold the parameters and save(). A round blocks where it starts, also
  /// with a delay; SyncStatistics::dense_bytes stays 0. Error Unsupported unless all ranks meet.
  /// While needs_gradients(), as in a warm-up, the program averages them by an exchange of the job
  /// in place of before_update(), and so keeps the ranks' parameters equal.
  ModelSync(const ElasticJob& job, std::vector<SyncParameter> parameters, const SyncPlan& plan);

  /// When the gradients are there, before the optimizer uses them: averages them, if the plan says so.
  void before_update();
  /// When the optimizer has changed the parameters: meets other ranks, if it is time to.
  void after_update();

  /// Ends what is under way, and gives all ranks the average of their parameters. All ranks call it,
  /// with Pairs, and with a Server without limit, after any number of steps. Training can go on
  /// afterwards.
  void average();

  /// Whether the next before_update() looks at the gradients, and the next after_update() at the
  /// parameters. For programs that have to fetch them.
  bool needs_gradients() const;
  bool needs_parameters() const;

  /// Changes SyncPlan::steps from the next meeting on: for schedules. All ranks call it in the same
  /// step.
  void set_steps(std::uint64_t steps);

  /// For parameters on a GPU: later calls work on them after what this stream has, at first CUDA's
  /// default stream. When a call returns, that work has ended.
  void set_stream(Stream stream);

  /// What this rank needs beside its parameters to go on from a checkpoint, between steps. Not with
  /// Pairs or a Server: call average() and begin anew.
  std::vector<std::byte> save() const;
  /// Restores it on the same rank, when the parameters are those of then. Error InvalidArgument if the
  /// bytes do not fit. All ranks call it, and it blocks. If they have saved in different steps, all
  /// go on from the highest, which statistics() gives, and the parameters may change.
  void load(std::span<const std::byte> bytes);

  SyncStatistics statistics() const;

 private:
  std::shared_ptr<SyncState> state_;
};

}  // namespace tersum
