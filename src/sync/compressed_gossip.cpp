// Compressed deltas among neighbours. Each rank has parameters x, what its neighbours know of them (y),
// and the average a of what is known of itself and its neighbours. With C a compressor:
//
//   consensus   q = C(x - y)      y += q   a += average of all q   x += gamma (a - y)
//   replicas    q = C(x + a - 2y) y += q   a += average of all q   x = y
//
// At first x, y and a are the same on all ranks. In the second line x still has the update of the
// optimizer alone, so x - y is that update.
//
// Sources: Koloskova et al., ICML 2019 and ICLR 2020 (CHOCO-SGD, arXiv 1902.00340, 1907.09356); Tang et
// al., NeurIPS 2018 (DCD-PSGD, 1803.06443).
#include <algorithm>
#include <numeric>

#include "compressors/wire/hash.hpp"
#include "src/sync/method.hpp"
#include "src/sync/neighbour_mail.hpp"
#include "tersum/compressor.hpp"

namespace tersum::sync {
namespace {

class CompressedGossip final : public ResumableMethod {
 public:
  explicit CompressedGossip(Scene& scene)
      : scene_(scene),
        communicator_(scene.communicator.split(0)),
        neighbours_(neighbours(scene.plan.graph, scene.rank(), scene.ranks(), 0)),
        compressor_(make_compressor(scene.plan.compressor)) {
    if (compressor_->traits().aggregation == Aggregation::Rounds || compressor_->make_state(1) ||
        compressor_->traits().dense_steps > 0)
      throw Error(
          Code::InvalidArgument,
          "compressor '" + scene.plan.compressor +
              "' does not suit neighbours, who send what is missing anyway: take one "
              "without rounds, memory, '+ef' and '+warmup', as qint:bits=4 or topk:ratio=0.1");
    for (const SyncParameter& parameter : scene.model.parameters())
      most_bytes_ += padded(compressor_->max_payload_bytes(parameter.data.count));
  }

  void begin(std::uint64_t step) override {
    next_ = step + scene_.plan.steps;
    known_.resize(scene_.model.count());
    scene_.model.read(known_);
    average_ = known_;
  }

  void after_update(std::uint64_t step) override {
    if (step != next_) return;
    const bool replicas = scene_.plan.mixing == SyncMixing::Replicas;
    Floats own(known_.size()), delta(known_.size());
    scene_.model.read(own);
    for (std::size_t i = 0; i < own.size(); ++i) {
      if (replicas) own[i] += average_[i] - known_[i];
      delta[i] = own[i] - known_[i];
    }
    exchange(delta);
    const auto gamma = static_cast<float>(scene_.plan.gamma);
    for (std::size_t i = 0; i < own.size(); ++i) own[i] += gamma * (average_[i] - known_[i]);
    scene_.model.write(replicas ? known_ : own);
    next_ = step + scene_.plan.steps;
    ++scene_.meetings;
  }

  bool needs_parameters(std::uint64_t step) const override { return step == next_; }
  void settle() override {}
  void averaged(std::uint64_t step) override { begin(step); }

  void save(Writer& to) override {
    to.put_number(next_);
    to.put_number(meeting_);
    to.put_all(known_);
    to.put_all(average_);
  }
  void load(Reader& from) override {
    next_ = from.get_number();
    meeting_ = from.get_number();
    from.get_all(known_);
    from.get_all(average_);
  }
  std::vector<std::uint64_t> schedule() const override { return {next_, meeting_}; }
  bool resume(const Schedules& all, std::uint64_t step) override {
    if (await_same_round(all, step)) return true;
    meeting_ = 0;
    return false;
  }
  std::uint64_t sent_bytes() const override { return communicator_.sent_bytes(); }

 private:
  using Payloads = std::vector<std::uint64_t>;  // aligned as compressors want them

  static std::size_t padded(std::size_t bytes) { return (bytes + 7) / 8 * 8; }

  /// Sends C(delta). What all have sent changes what is known.
  void exchange(const Floats& delta) {
    const Payloads own = encode(delta), own_length{own.size()};
    lengths_.start(communicator_, neighbours_, own_length,
                   std::vector(neighbours_.from.size(), std::size_t{1}));
    std::vector<std::size_t> counts;
    for (const auto& length : lengths_.arrive()) {
      if (length[0] > most_bytes_ / 8)
        throw Error(Code::Protocol, "a neighbour announces more than its parameters can have");
      counts.push_back(length[0]);
    }
    payloads_.start(communicator_, neighbours_, own, counts);
    const float share = 1 / static_cast<float>(counts.size() + 1);
    add(own, scene_.rank(), 1, known_);
    add(own, scene_.rank(), share, average_);
    const auto& arrived = payloads_.arrive();
    for (std::size_t i = 0; i < arrived.size(); ++i)
      add(arrived[i], neighbours_.from[i], share, average_);
    ++meeting_;
  }

  SliceContext context(std::size_t parameter, int rank) const {
    return {scene_.communicator.config().seed, meeting_,
            compressors::key_hash(scene_.model.parameters()[parameter].key), 0,
            static_cast<std::uint32_t>(rank)};
  }

  Payloads encode(const Floats& delta) {
    Payloads all(most_bytes_ / 8);
    const auto room = std::as_writable_bytes(std::span(all));
    std::size_t bytes = 0;
    for (std::size_t p = 0; p < scene_.model.parameters().size(); ++p) {
      const std::size_t count = scene_.model.parameters()[p].data.count;
      bytes +=
          padded(compressor_->compress({delta.data() + scene_.model.offset(p), count},
                                       context(p, scene_.rank()), nullptr, room.subspan(bytes)));
    }
    all.resize(bytes / 8);
    return all;
  }

  /// values += scale * what `rank` has sent.
  void add(const Payloads& all, int rank, float scale, Floats& values) const {
    auto rest = std::as_bytes(std::span(all));
    for (std::size_t p = 0; p < scene_.model.parameters().size(); ++p) {
      PayloadHeader header;
      if (rest.size() < sizeof(header))
        throw Error(Code::Protocol, "a neighbour's message is cut off");
      std::memcpy(&header, rest.data(), sizeof(header));
      const std::size_t bytes = std::min(sizeof(header) + header.body_bytes, rest.size());
      compressor_->decompress_add(
          rest.first(bytes), context(p, rank), scale,
          {values.data() + scene_.model.offset(p), scene_.model.parameters()[p].data.count});
      rest = rest.subspan(std::min(padded(bytes), rest.size()));
    }
  }

  Scene& scene_;
  Communicator communicator_;  // its messages meet no others
  const Neighbours neighbours_;
  const std::shared_ptr<const Compressor> compressor_;
  std::size_t most_bytes_ = 0;
  std::uint64_t next_ = 0, meeting_ = 0;
  Floats known_, average_;
  NeighbourMail<std::uint64_t> lengths_, payloads_;
};

}  // namespace

std::unique_ptr<Method> make_compressed_gossip(Scene& scene) {
  return std::make_unique<CompressedGossip>(scene);
}

}  // namespace tersum::sync
