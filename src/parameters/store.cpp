#include "src/parameters/store.hpp"

#include <algorithm>
#include <cstring>
#include <istream>
#include <ostream>
#include <utility>

#include "compressors/kernels/kernels.hpp"
#include "compressors/wire/hash.hpp"

namespace tersum::parameters {

Store::Store(Agreement agreement)
    : agreement_(std::move(agreement)),
      optimizer_(agreement_.optimizer),
      workers_(agreement_.workers),
      shards_(agreement_.parts.size()),
      missing_(agreement_.parts.size()) {
  for (std::size_t i = 0; i < shards_.size(); ++i) {
    shards_[i].clocks.resize(workers_.size());
    shards_[i].waiting.resize(workers_.size());
    shards_[i].known.resize(workers_.size());
    shards_[i].push = make_compressor(agreement_.parts[i].push);
    shards_[i].pull = make_compressor(agreement_.parts[i].pull);
  }
}

Store::Shard& Store::shard(std::size_t part) {
  if (part >= shards_.size())
    throw Error(Code::Protocol, "a letter about part " + std::to_string(part) + " of " +
                                    std::to_string(shards_.size()));
  return shards_[part];
}

void Store::set_values(Shard& shard, std::vector<float> values) {
  shard.moments.assign(optimizer_.moments(), std::vector<float>(values.size()));
  shard.values = std::move(values);
  --missing_;
}

void Store::initialise(std::size_t worker, std::uint64_t number, std::size_t part,
                       std::span<const std::byte> values) {
  Shard& target = shard(part);
  workers_.at(worker).last = number;
  if (!target.values.empty()) return;
  std::vector<float> first(agreement_.parts[part].count);
  if (!values.empty() && values.size() != first.size() * sizeof(float))
    throw Error(Code::Protocol, "the first values of a part have another size");
  if (!values.empty()) std::memcpy(first.data(), values.data(), values.size());
  set_values(target, std::move(first));
}

void Store::come(std::size_t worker, std::uint64_t process) {
  Worker& who = workers_.at(worker);
  if (who.process != process) who.last = 0;
  // One that the others still wait for begins at the start, like them.
  if (!who.here || (who.process != process && who.process != 0)) {
    who.here = false;
    for (Shard& shard : shards_) {
      const std::uint64_t others = slowest(shard);
      if (others != ~std::uint64_t{0}) shard.clocks[worker] = others;
    }
  }
  who.process = process;
  who.here = true;
}

void Store::go(std::size_t worker) {
  workers_.at(worker).here = false;
  if (agreement_.is_synchronous())
    for (Shard& shard : shards_) advance(shard);
}

std::vector<float> Store::decode(const Push& push, std::span<const std::byte> payload) const {
  const Shard& target = shard(push.part);
  const Part& part = agreement_.parts[push.part];
  if (target.values.empty())
    throw Error(Code::Protocol, "a push of " + part.key + " before there are values");
  std::vector<float> gradient(part.count);
  target.push->decompress(payload,
                          {agreement_.seed, push.step, compressors::key_hash(part.key), part.offset,
                           static_cast<std::uint32_t>(push.worker)},
                          gradient);
  return gradient;
}

void Store::push(const Push& push, std::vector<float> gradient) {
  Shard& target = shard(push.part);
  workers_.at(push.worker).last = push.number;
  ++target.clocks[push.worker];
  if (agreement_.is_synchronous()) {
    target.waiting[push.worker].push_back({std::move(gradient), push.rate});
    advance(target);
  } else if (!gradient.empty()) {
    step(target, gradient, push.rate / static_cast<double>(workers_.size()));
  }
}

/// Makes the steps for which there is a gradient of each worker that is here. They are added in the
/// workers' order. A step in which all of them skip is left out.
void Store::advance(Shard& shard) {
  while (true) {
    std::vector<float> sum;
    double rate = 1;
    std::size_t given = 0;
    for (std::size_t worker = 0; worker < workers_.size(); ++worker)
      if (shard.waiting[worker].empty() && workers_[worker].here) return;
    for (auto& waiting : shard.waiting) {
      if (waiting.empty()) continue;
      Gradient& next = waiting.front();
      ++given;
      if (sum.empty()) {
        sum = std::move(next.values);
        rate = next.rate;
      } else if (!next.values.empty()) {
        compressors::kernels::add(sum.data(), 1, next.values.data(), sum.data(), sum.size());
      }
      waiting.pop_front();
    }
    if (given == 0) return;
    if (sum.empty()) continue;
    if (!optimizer_.adds())
      for (float& value : sum) value /= static_cast<float>(given);
    step(shard, sum, rate);
  }
}

void Store::step(Shard& shard, std::span<const float> gradient, double rate) {
  optimizer_.apply(shard.values, gradient, shard.moments, ++shard.version, rate);
}

/// The fewest pushes of a worker that is here; the largest number if none is.
std::uint64_t Store::slowest(const Shard& shard) const {
  std::uint64_t fewest = ~std::uint64_t{0};
  for (std::size_t worker = 0; worker < workers_.size(); ++worker)
    if (workers_[worker].here) fewest = std::min(fewest, shard.clocks[worker]);
  return fewest;
}

bool Store::may_pull(const Shard& shard, std::size_t worker) const {
  if (shard.values.empty()) return false;
  if (agreement_.is_synchronous()) return shard.waiting[worker].empty();
  const std::uint64_t fewest = slowest(shard), own = shard.clocks[worker];
  return own <= fewest || own - fewest <= agreement_.staleness;
}

std::vector<int> Store::late(std::size_t worker, std::size_t part) const {
  const Shard& target = shard(part);
  const std::uint64_t enough = agreement_.is_synchronous()
                                   ? target.clocks[worker]
                                   : target.clocks[worker] - agreement_.staleness;
  std::vector<int> missing;
  for (std::size_t other = 0; other < workers_.size(); ++other) {
    const bool lacks =
        agreement_.is_synchronous() ? target.waiting[other].empty() : target.clocks[other] < enough;
    if (workers_[other].here && other != worker && lacks)
      missing.push_back(static_cast<int>(other));
  }
  return missing;
}

bool Store::has_stepped() const noexcept {
  return std::ranges::any_of(shards_, &Shard::version);
}

bool Store::is_deserted() const noexcept {
  return std::ranges::none_of(workers_, [](const Worker& one) { return one.here && one.process; });
}

Sample Store::sample() const {
  Sample all;
  for (const Shard& shard : shards_) {
    const Sample own = sample_of(shard.values.data(), shard.values.size(), shards_.size());
    all.insert(all.end(), own.begin(), own.end());
  }
  return all;
}

Sample Store::pulled_sample() const {
  Sample all;
  for (const Shard& shard : shards_) all.insert(all.end(), shard.pulled.begin(), shard.pulled.end());
  return all;
}

void Store::forget(std::size_t worker) {
  for (Shard& shard : shards_) shard.known.at(worker) = nullptr;
}

std::optional<Answer> Store::pull(std::size_t worker, std::size_t part) {
  Shard& target = shard(part);
  if (!may_pull(target, worker)) return std::nullopt;
  if (!target.last.answer.payload || target.last.answer.version != target.version ||
      target.last.from != target.known[worker])
    make_answer(target, agreement_.parts[part], worker);
  target.known[worker] = target.last.to;
  if (worker == 0) {
    const std::vector<float>& sent = target.last.to ? *target.last.to : target.values;
    target.pulled = sample_of(sent.data(), sent.size(), shards_.size());
  }
  Answer answer = target.last.answer;
  const std::uint64_t fewest = slowest(target), own = target.clocks[worker];
  answer.lead = agreement_.is_synchronous() || own <= fewest ? 0 : own - fewest;
  return answer;
}

/// Makes the answer for workers that have what this one has.
void Store::make_answer(Shard& shard, const Part& part, std::size_t worker) const {
  static const auto dense = make_compressor("none");
  const bool is_dense = shard.pull->spec() == dense->spec();
  const Values& from = shard.known[worker];
  const Compressor& compressor = from ? *shard.pull : *dense;
  const SliceContext context{agreement_.seed, shard.version, compressors::key_hash(part.key),
                             part.offset, kReducerRank};
  std::vector<std::byte> payload(compressor.max_payload_bytes(part.count));
  std::size_t bytes = 0;
  Values to;
  if (from) {
    std::vector<float> difference(part.count), next = *from;
    for (std::size_t i = 0; i < difference.size(); ++i) difference[i] = shard.values[i] - next[i];
    bytes = compressor.compress(difference, context, nullptr, payload);
    compressor.decompress_add(std::span(payload).first(bytes), context, 1, next);
    to = std::make_shared<const std::vector<float>>(std::move(next));
  } else {
    bytes = compressor.compress(shard.values, context, nullptr, payload);
    if (!is_dense) to = std::make_shared<const std::vector<float>>(shard.values);
  }
  payload.resize(bytes);
  shard.last.from = from;
  shard.last.to = std::move(to);
  shard.last.answer = {shard.version, 0, !from,
                       std::make_shared<const std::vector<std::byte>>(std::move(payload))};
}

// ---- the file: a letter in front of each array ----

namespace {

void put(std::ostream& out, LetterWriter& letter) {
  const std::string text = letter.take();
  const std::uint64_t size = text.size();
  out.write(reinterpret_cast<const char*>(&size), sizeof(size));
  out.write(text.data(), static_cast<std::streamsize>(size));
}

void put(std::ostream& out, const std::vector<float>& values) {
  out.write(reinterpret_cast<const char*>(values.data()),
            static_cast<std::streamsize>(values.size() * sizeof(float)));
}

[[noreturn]] void refuse_file() {
  throw Error(Code::InvalidArgument, "it is cut short or not a parameter server's state");
}

/// So many letters or numbers. They come piece by piece: a damaged file may promise more than there is
/// memory for.
template <class Values>
Values get(std::istream& in, std::uint64_t count) {
  constexpr std::uint64_t kPiece = 1 << 20;
  Values values;
  while (values.size() < count) {
    const std::size_t done = values.size(), more = std::min(kPiece, count - done);
    values.resize(done + more);
    if (!in.read(reinterpret_cast<char*>(values.data() + done),
                 static_cast<std::streamsize>(more * sizeof(values[0]))))
      refuse_file();
  }
  return values;
}

std::uint64_t bytes_left(std::istream& in) {
  const std::streampos here = in.tellg(), end = in.seekg(0, std::ios::end).tellg();
  if (!in.seekg(here)) refuse_file();
  return static_cast<std::uint64_t>(end - here);
}

std::string get_letter(std::istream& in) {
  std::uint64_t size = 0;
  if (!in.read(reinterpret_cast<char*>(&size), sizeof(size))) refuse_file();
  return get<std::string>(in, size);
}

}  // namespace

void Store::save(std::ostream& out) const {
  LetterWriter letter;
  write(letter, agreement_);
  for (const Worker& worker : workers_) {
    letter.number(worker.process);
    letter.number(worker.last);
    letter.number(worker.here);
  }
  put(out, letter);
  for (const Shard& shard : shards_) {
    letter.number(!shard.values.empty());
    letter.number(shard.version);
    for (const std::uint64_t clock : shard.clocks) letter.number(clock);
    for (const auto& waiting : shard.waiting) {
      letter.number(waiting.size());
      for (const Gradient& gradient : waiting) letter.real(gradient.rate);
    }
    for (const auto& waiting : shard.waiting)
      for (const Gradient& gradient : waiting) letter.number(gradient.values.empty());
    put(out, letter);
    put(out, shard.values);
    for (const auto& moment : shard.moments) put(out, moment);
    for (const auto& waiting : shard.waiting)
      for (const Gradient& gradient : waiting) put(out, gradient.values);
  }
}

Store Store::load(std::istream& in) {
  const std::string text = get_letter(in);
  LetterReader letter(text);
  Agreement agreement = read_agreement(letter);
  // Each part has two numbers for each worker. A store takes memory for all that the file promises.
  if (2 * agreement.workers * agreement.parts.size() > bytes_left(in)) refuse_file();
  Store store(std::move(agreement));
  for (Worker& worker : store.workers_) {
    worker.process = letter.number();
    worker.last = letter.number();
    worker.here = letter.below(2) != 0;
  }
  for (std::size_t i = 0; i < store.shards_.size(); ++i) {
    Shard& shard = store.shards_[i];
    const std::size_t count = store.agreement_.parts[i].count;
    const std::string about = get_letter(in);
    LetterReader reader(about);
    const bool has_values = reader.below(2) != 0;
    shard.version = reader.number();
    for (std::uint64_t& clock : shard.clocks) clock = reader.number();
    for (auto& waiting : shard.waiting) {
      waiting.resize(has_values ? reader.count() : reader.below(1));
      for (Gradient& gradient : waiting) gradient.rate = reader.real();
    }
    if (!has_values) continue;
    store.set_values(shard, get<std::vector<float>>(in, count));
    for (auto& moment : shard.moments) moment = get<std::vector<float>>(in, count);
    for (auto& waiting : shard.waiting) {
      for (Gradient& gradient : waiting) {
        const bool is_skip = !reader.at_end() && reader.below(2) != 0;  // format 1 has no skips
        if (!is_skip) gradient.values = get<std::vector<float>>(in, count);
      }
    }
  }
  return store;
}

}  // namespace tersum::parameters
