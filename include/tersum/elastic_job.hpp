// ElasticJob: a job whose ranks may be started and killed at any time. See docs/reference/elastic.md.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "tersum/config.hpp"
#include "tersum/gradient_exchange.hpp"

namespace tersum {

/// How a process gets into an elastic job. `tersum-run --elastic` gives `listen` and `join`.
struct ElasticOptions {
  /// Where this process listens, as "host:port". Empty: at a free port.
  std::string listen;
  /// Addresses of members, comma-separated: one that answers is enough. Empty: TERSUM_ROOT. A
  /// process that has neither founds a new job. So does rank 0 of a launcher, and its other ranks
  /// join that one.
  std::string join;
  /// With fewer ranks the job waits for more, between two steps. The same on all ranks.
  int min_ranks = 1;
  /// The program's state between two steps, for a newcomer. Parts of it come from several members,
  /// where their bytes are equal. Called inside begin_step() and leave().
  std::function<std::vector<std::byte>()> save;
  /// Replaces the program's state by what save() has given on a member. Called in the same places.
  std::function<void(std::span<const std::byte>)> load;
  /// Optional: a hash of the state, equal on all members. Called inside begin_step() while a rank is
  /// behind. With it, members go on stepping while a newcomer gets the state, and the program must
  /// replay steps: see ElasticStep::is_over. A rank whose hash differs afterwards gets the state again.
  std::function<std::uint64_t()> hash{};
  /// If above 0: a step goes on without the others when half of the members, and min_ranks, have waited
  /// so long in finish_step(). Late gradients count in a later step. Nothing is sent before
  /// finish_step() then. It needs `hash`, and is the same on all ranks.
  std::chrono::milliseconds grace{0};
};

/// Who makes a step, or has made it.
struct ElasticStep {
  /// How many steps of the job have counted before it.
  std::uint64_t number = 0;
  /// Grows when the members change.
  std::uint64_t epoch = 0;
  /// Of this process. It changes if the process is refused, and joins anew.
  std::uint64_t id = 0;
  /// Ids by rank, the oldest first.
  std::vector<std::uint64_t> members;
  /// After the step: who was too late for it. Their work is done, and counts in a later step. That of
  /// ranks that are in neither list has to be done again.
  std::vector<std::uint64_t> late{};
  /// Before the step: it has gone on without this rank, which only replays it. Compute nothing,
  /// submit zeros, and make the update with what finish_step() gives.
  bool is_over = false;
};

namespace elastic {
class Job;
}

/// Averages gradients over whichever ranks are there. There is no special rank and no server. A
/// handle that is cheap to copy; one thread at a time, but for abort().
///
///   tersum::ElasticJob job({.join = "node1:29500", .save = save, .load = load});
///   job.add_exchange({{"weight", count}});
///   while (job.begin_step().number < steps) {
///     ...                                        // this rank's gradient
///     job.submit(0, 0, gradient);
///     if (!job.finish_step().members.empty()) ...  // the update
///   }
///   job.leave();
///
/// A step counts once or not at all, for all ranks that go on. It is final when the next one has
/// counted: the last step of a rank that dies or is refused may be repeated without it.
///
/// Ranks that die, hang or leave are no errors. After any Error but InvalidArgument and
/// InvalidState this rank is out of the job, and later calls throw it again:
/// - Timeout: no majority, or fewer than min_ranks, for twice TERSUM_TIMEOUT_MS; or a newcomer has
///   found no member within TERSUM_JOIN_TIMEOUT_MS.
/// - Mismatch or Protocol: a newcomer has other exchanges or settings, or another secret.
/// - PeerLost: no rank is left that has the state.
class ElasticJob {
 public:
  /// Listens. The first begin_step() joins. Error InvalidArgument names a wrong option, or says
  /// that Config::secret is missing, which all members must share. Error System: the port is taken.
  explicit ElasticJob(ElasticOptions options, const Config& config = Config::from_environment());
  /// The ranks of `member` are one member together, as those of a host with a sharded model. All of
  /// them call this, and then all other functions alike. Each exchanges with the same rank of the
  /// other members, which have equally many. Only rank 0 listens; min_ranks counts all ranks.
  ///
  /// All ranks get the same steps, and a step counts for all of them or for none. When one is lost,
  /// the member leaves the job, and its other ranks get PeerLost. Members of several ranks replay no
  /// steps: `hash` is not used, and `grace` is Unsupported.
  ElasticJob(ElasticOptions options, const Communicator& member,
             const Config& config = Config::from_environment());

  /// Where this process listens: newcomers can join it there once it is a member.
  std::string address() const;

  /// Declares gradients that are averaged together, and returns their number: 0, 1, ... Each step
  /// uses one such exchange. Call it before the first step, alike on all ranks. Error Unsupported
  /// for owners, integers and sums. Gradients in GPU memory are on the current GPU, where the job
  /// keeps two more copies of them.
  std::size_t add_exchange(std::vector<Gradient> gradients, const ExchangeOptions& options = {});
  /// As GradientExchange::momentum(). If it is not 0, the gradient's result is the velocity of all
  /// members, so it also divides by those that skip the step or are late.
  double momentum(std::size_t exchange, std::size_t index) const;
  /// As GradientExchange has them, for gradients with Gradient::undoes_momentum. Velocities are equal
  /// on all ranks, so they belong into the state for newcomers. The callbacks may call these.
  void get_velocity(std::size_t exchange, std::size_t index, void* values) const;
  void set_velocity(std::size_t exchange, std::size_t index, const void* values);

  /// Call it between steps, when the program's state is whole. Newcomers are let in here; else it
  /// does not communicate. All ranks get the same members, among which to divide the step's work.
  /// Until that step has been finished, it gives the same again.
  ///
  /// All ranks may leave it out before the same step. That one is made by who is there.
  ElasticStep begin_step();

  /// A hash of what must be equal on all ranks, for the following steps. A rank whose hash differs
  /// from that of most gets Mismatch from finish_step(), and the others go on without it.
  void set_check(std::uint64_t hash);

  /// The next finish_step() waits for ranks that are slow or behind, too. All ranks call it alike: for a last step, and for
  /// one that a rank may skip.
  void wait_for_all();

  /// Hands gradient `index` of an exchange over: data[count], as it was declared.
  /// Leave it alone until finish_step() has returned. Never waits for other ranks.
  /// GPU memory is read once the present work of `stream` is done.
  void submit(std::size_t exchange, std::size_t index, void* data, Stream stream = {});
  /// In place of all submit(): this rank has nothing for the step, and makes no update. It gets
  /// the state of the others in the next begin_step().
  void skip(std::size_t exchange);

  /// When all gradients of the exchange have been submitted. Blocks until they hold the average of
  /// the members that it returns, and of late gradients of earlier steps. If there are none, the gradients are unchanged and the step has
  /// not counted here: all have skipped it, or the job has gone on without this rank. The next
  /// begin_step() then joins anew.
  ElasticStep finish_step();
  /// What finish_step() has returned, until another step begins. For a ModelSync's rounds.
  std::optional<ElasticStep> finished_step() const;

  /// Multiplies the residuals of an exchange before its next step, as when a loss scale changes.
  void scale_residuals(std::size_t exchange, double factor);
  /// False if no compressor remembers anything between steps.
  bool has_state() const;

  /// Between steps: this rank's residuals, and the step numbers that random draws depend on.
  std::vector<std::byte> save();
  /// Between steps, on the first member: what save() gives on each of the others, in their order.
  /// They make no call for that. It is empty on other members, without state, and if one does not
  /// answer within 10 s, has gone on without this member, or memory lacks.
  std::vector<std::vector<std::byte>> fetch();
  /// Restores what save() gave in an earlier job. Error InvalidArgument if the bytes do not fit.
  /// - Before the first begin_step() it takes the step numbers. Those of the founder count.
  /// - After it, and before a submit(), this rank's residuals become the sum of the given ones. All
  ///   members call it then, with the same `of_this_rank`. That says that each has exactly what the
  ///   member of its rank saved, in a job of this size: the job then goes on with the same bits.
  void load(std::span<const std::span<const std::byte>> saved, bool of_this_rank);
  /// Between steps: the bytes of all members that call it, in no certain order. It waits until each
  /// of the others has called it or has submitted a gradient. If the members change meanwhile, it
  /// may give only this rank's own.
  std::vector<std::vector<std::byte>> gather(std::span<const std::byte> own);

  /// Between steps: hands this rank's residuals to one that stays, and leaves. Blocks until the
  /// others have submitted a gradient, or leave as well. Does nothing if this rank is out. Without
  /// this call the last handle leaves as if the process had died.
  void leave();
  /// Ends a call that waits with Aborted, and all later ones. Any thread.
  void abort();

  /// Of this rank, over all exchanges and epochs, without the state for newcomers.
  ExchangeStatistics statistics() const;

  const std::shared_ptr<elastic::Job>& state() const noexcept { return job_; }

 private:
  std::shared_ptr<elastic::Job> job_;
};

}  // namespace tersum
