// The named methods: what each of them is, as values of one plan.
#include <algorithm>
#include <functional>

#include "compressors/rules.hpp"
#include "compressors/spec.hpp"
#include "compressors/text.hpp"
#include "src/sync/plan.hpp"
#include "tersum/compressor.hpp"
#include "tersum/parameter_server.hpp"

namespace tersum {
namespace {

struct NamedPlan {
  SyncEntry entry;
  void (*set)(SyncPlan&);
};

void set_outer(SyncPlan& plan, double rate, double momentum) {
  plan.content = SyncContent::Deltas;
  plan.rate = rate;
  plan.momentum = momentum;
  plan.nesterov = momentum > 0;
}

void set_server(SyncPlan& plan, std::uint64_t staleness) {
  plan.content = SyncContent::Deltas;
  plan.graph = SyncGraph::Server;
  plan.staleness = staleness;
}

void set_neighbours(SyncPlan& plan, SyncGraph graph, SyncMixing mixing) {
  plan.graph = graph;
  plan.mixing = mixing;
}

void set_compressed_neighbours(SyncPlan& plan, SyncMixing mixing, const char* compressor) {
  set_neighbours(plan, SyncGraph::Ring, mixing);
  plan.content = SyncContent::Deltas;
  plan.compressor = compressor;
}

const std::vector<NamedPlan>& named_plans() {
  static const std::vector<NamedPlan> all{
      {{"bsp", "all average their gradients in every step", {}},
       [](SyncPlan& plan) { plan.content = SyncContent::Gradients; }},
      {{"local", "all average their parameters every `steps` steps", {"steps", "delay", "warmup"}},
       [](SyncPlan& plan) { plan.steps = 16; }},
      {{"postlocal", "bsp for `warmup` steps, then local", {"steps", "delay", "warmup"}},
       [](SyncPlan& plan) {
         plan.steps = 16;
         plan.warmup = 1000;
       }},
      {{"diloco",
        "every `steps` steps an outer optimizer moves a common model by the average of all ways",
        {"steps", "outer", "rate", "momentum", "warmup", "min_bytes", "offload"}},
       [](SyncPlan& plan) {
         plan.steps = 100;
         set_outer(plan, 0.7, 0.9);
       }},
      {{"streaming-diloco",
        "diloco for one part of the model at a time, in 4 bits and beside the computation",
        {"steps", "fragments", "delay", "keep", "outer", "rate", "momentum", "warmup", "min_bytes",
         "offload"}},
       [](SyncPlan& plan) {
         plan.steps = 100;
         plan.fragments = 4;
         plan.delay = 5;
         plan.keep = 0.5;
         set_outer(plan, 0.7, 0.9);
         plan.compressor = "mxfp4";
       }},
      {{"sparseloco",
        "diloco without momentum, of the largest changes in 2 bits, with error feedback that "
        "decays",
        {"steps", "rate", "memory", "warmup", "fragments", "delay", "tile", "average", "min_bytes",
         "offload"}},
       [](SyncPlan& plan) {
         plan.steps = 30;
         set_outer(plan, 1, 0);
         plan.memory = 0.95;
         plan.compressor = "chunkedtopk+ef";
       }},
      {{"muloco",
        "diloco for ranks that train with Muon, in 2 bits, with error feedback that decays",
        {"steps", "outer", "rate", "momentum", "memory", "warmup", "fragments", "delay", "tile",
         "average", "min_bytes", "offload"}},
       [](SyncPlan& plan) {
         plan.steps = 30;
         set_outer(plan, 0.8, 0.9);
         plan.memory = 0.9;
         plan.compressor = "twobit+ef";
         plan.offload = SyncOffload::Outer;
       }},
      {{"easgd",
        "every `steps` steps all models and a common one draw each other nearer",
        {"steps", "rate", "warmup"}},
       [](SyncPlan& plan) {
         plan.steps = 10;
         set_outer(plan, 0.9, 0);
         plan.mixing = SyncMixing::Elastic;
       }},
      {{"ssp",
        "each rank meets a common model at its own pace, at most `staleness` meetings ahead of the "
        "slowest one",
        {"steps", "staleness", "delay", "rate", "warmup"}},
       [](SyncPlan& plan) { set_server(plan, 3); }},
      {{"asp",
        "each rank meets a common model at its own pace, and waits for nobody",
        {"steps", "rate", "warmup"}},
       [](SyncPlan& plan) { set_server(plan, ParameterOptions::kNoLimit); }},
      {{"dpsgd",
        "neighbours average their parameters while they compute",
        {"graph", "steps", "delay", "warmup"}},
       [](SyncPlan& plan) {
         set_neighbours(plan, SyncGraph::Ring, SyncMixing::Average);
         plan.delay = 1;
       }},
      {{"sgp",
        "neighbours, one at a time, add up weighted parameters",
        {"graph", "steps", "delay", "warmup"}},
       [](SyncPlan& plan) { set_neighbours(plan, SyncGraph::OnePeer, SyncMixing::PushSum); }},
      {{"adpsgd", "two ranks average whenever one of them is ready", {"steps", "warmup"}},
       [](SyncPlan& plan) { set_neighbours(plan, SyncGraph::Pairs, SyncMixing::Average); }},
      {{"choco",
        "neighbours send compressed changes, and go towards what they know of each other",
        {"graph", "steps", "gamma", "warmup"}},
       [](SyncPlan& plan) {
         set_compressed_neighbours(plan, SyncMixing::Consensus, "qint:bits=4");
         plan.gamma = 0.5;
       }},
      {{"dcd",
        "neighbours send compressed changes, and keep exact copies of each other",
        {"graph", "steps", "warmup"}},
       [](SyncPlan& plan) {
         set_compressed_neighbours(plan, SyncMixing::Replicas, "qint:bits=8");
       }},
  };
  return all;
}

constexpr std::string_view kGraphs[] = {"all",     "ring",   "torus", "exponential",
                                        "onepeer", "groups", "pairs", "server"};

/// Takes what a spec says for one of a method's parameters.
void take_parameter(const std::string& name, SpecParameters& given, SyncPlan& plan) {
  constexpr std::int64_t kMost = std::int64_t{1} << 40;
  const auto count = [&](std::uint64_t& value, std::int64_t least) {
    value = static_cast<std::uint64_t>(
        given.get_integer(name, static_cast<std::int64_t>(value), least, kMost));
  };
  const auto number = [&](double& value, double most) {
    value = given.get_double(name, value, 0, most);
  };
  if (name == "steps") count(plan.steps, 1);
  if (name == "warmup") count(plan.warmup, 0);
  if (name == "delay") count(plan.delay, 0);
  if (name == "staleness") count(plan.staleness, 0);
  if (name == "fragments") count(plan.fragments, 1);
  if (name == "rate") number(plan.rate, 100);
  if (name == "momentum") number(plan.momentum, 1);
  if (name == "keep") number(plan.keep, 1);
  if (name == "gamma") number(plan.gamma, 1);
  if (name == "memory") number(plan.memory, 1);
  if (name == "graph") {
    const std::string chosen =
        given.get_choice(name, std::string(kGraphs[static_cast<std::size_t>(plan.graph)]),
                         {"ring", "torus", "exponential", "onepeer", "groups"});
    plan.graph = static_cast<SyncGraph>(std::ranges::find(kGraphs, chosen) - std::begin(kGraphs));
  }
  if (name == "tile") plan.tile = static_cast<std::size_t>(given.get_integer(name, 0, 0, 256));
  if (name == "average") plan.over_senders = given.get_choice(name, "all", {"all", "senders"}) != "all";
  if (name == "min_bytes") {
    const bool is_given = given.has(name);
    const auto bytes = static_cast<std::size_t>(given.get_integer(name, 0, 0, kMost));
    if (is_given) plan.min_bytes = bytes;
  }
  if (name == "offload") {
    const std::vector<std::string> all{"none", "outer", "all"};
    const std::string chosen = given.get_choice(name, all[static_cast<std::size_t>(plan.offload)], all);
    plan.offload = static_cast<SyncOffload>(std::ranges::find(all, chosen) - all.begin());
  }
  if (name == "outer") {
    const std::string outer = given.get_choice(name, "nesterov", {"nesterov", "momentum", "sgd"});
    plan.nesterov = outer == "nesterov";
    if (outer == "sgd") plan.momentum = 0;
  }
}

/// "method:key=value,...|compressor;rules", taken apart.
struct SyncSpec {
  compressors::ParsedSpec method;
  std::optional<std::string_view> compressor;
  std::string_view rules;
};

/// What a spec gives beside a preset's name takes the place of the preset's own.
SyncSpec take_apart(std::string_view spec) {
  constexpr std::string_view kPreset = "preset:";
  const std::size_t end = std::min(spec.find(';'), spec.size());
  const std::size_t bar = std::min(spec.find('|'), end);
  const std::string method = compressors::lower_case(compressors::trim(spec.substr(0, bar)));
  SyncSpec parts;
  if (method.starts_with(kPreset)) {
    const std::size_t comma = std::min(method.find(','), method.size());
    const std::string name(compressors::trim(method.substr(0, comma).substr(kPreset.size())));
    const auto preset = std::ranges::find(sync::presets(), name, &compressors::Preset::name);
    if (preset == sync::presets().end())
      throw Error(Code::InvalidArgument,
                  "its presets are preset:hundredth and preset:thousandth, with changes behind a "
                  "comma: preset:hundredth,steps=20. That of a compressor stands behind a method: "
                  "bsp|preset:small");
    parts = take_apart(preset->spec);
    if (comma < method.size()) {
      const auto changes = compressors::parse_spec(name + ":" + std::string(method.substr(comma + 1)));
      for (const auto& [key, value] : changes.values) parts.method.values[key] = value;
      parts.method.decorators = changes.decorators;
    }
  } else {
    parts.method = compressors::parse_spec(compressors::lower_case(spec.substr(0, bar)));
  }
  if (bar < end) parts.compressor = spec.substr(bar + 1, end - bar - 1);
  if (end < spec.size()) parts.rules = spec.substr(end + 1);
  return parts;
}

/// Whether SyncPlan::over_senders means anything to the plan's compressors.
bool has_senders(const SyncPlan& plan) {
  std::vector<std::string_view> specs{plan.compressor};
  for (const std::string_view rule : compressors::split(plan.rules, ';'))
    specs.push_back(rule.substr(rule.find('=') + 1));
  return std::ranges::any_of(specs, [](std::string_view spec) {
    return !spec.empty() && make_compressor(spec)->traits().aggregation == Aggregation::SparseMerge;
  });
}

}  // namespace

SyncPlan::SyncPlan(std::string_view spec) try {
  const auto [parsed, its_compressor, its_rules] = take_apart(spec);
  if (!parsed.decorators.empty())
    throw Error(Code::InvalidArgument,
                "'+" + parsed.decorators.front().name +
                    "' belongs to a compressor, which stands behind '|': diloco|qint:bits=4+ef");
  std::vector<std::string> names;
  for (const NamedPlan& named : named_plans()) names.push_back(named.entry.name);
  if (std::ranges::count(sync::presets(), parsed.method, &compressors::Preset::name) > 0)
    throw Error(Code::InvalidArgument, "that is a preset: write preset:" + parsed.method);
  const auto found = std::ranges::find(names, parsed.method);
  if (found == names.end())
    throw Error(Code::InvalidArgument, "there is no method '" + parsed.method + "'" +
                                           compressors::suggestion(parsed.method, names));
  const NamedPlan& named = named_plans()[static_cast<std::size_t>(found - names.begin())];
  named.set(*this);
  SpecParameters given(parsed.method, parsed.values);
  for (const std::string& name : named.entry.parameters) take_parameter(name, given, *this);
  given.finish();
  carry = delay > 0 && (parsed.method == "muloco" || parsed.method == "sparseloco");
  rules = compressors::CompressorRules("none", std::string(its_rules), 0).rules();
  if (its_compressor || !rules.empty()) {
    if (its_compressor) compressor = make_compressor(*its_compressor)->spec();
    // Models cannot be compressed, but what has changed of them can.
    if (content == SyncContent::Parameters && graph == SyncGraph::All) {
      content = SyncContent::Deltas;
      carry = delay > 0;  // The steps made during the delay are kept, as without compression.
    }
  }
  sync::check(*this);
} catch (const Error& error) {
  throw Error(error.code(),
              "synchronisation " + compressors::quoted(spec) + ": " + error.status().message());
}

std::vector<SyncEntry> sync_entries() {
  std::vector<SyncEntry> entries;
  for (const NamedPlan& named : named_plans()) entries.push_back(named.entry);
  return entries;
}

namespace sync {

void check(const SyncPlan& plan) {
  const auto refuse = [](const std::string& what) { throw Error(Code::InvalidArgument, what); };
  const bool deltas = plan.content == SyncContent::Deltas, all = plan.graph == SyncGraph::All;
  if (plan.steps == 0 || plan.fragments == 0) refuse("steps and fragments are at least 1");
  if (plan.graph != SyncGraph::Server && plan.delay > plan.steps)
    refuse("delay=" + std::to_string(plan.delay) + " is longer than steps=" +
           std::to_string(plan.steps) + ", and the next meeting needs its result");
  if (plan.steps % plan.fragments != 0)
    refuse("steps=" + std::to_string(plan.steps) + " is no multiple of fragments=" +
           std::to_string(plan.fragments) + ", which meet one after the other");
  if (plan.content == SyncContent::Gradients && !all) refuse("gradients are those of all ranks");
  if (!plan.compressor.empty() && plan.content == SyncContent::Parameters)
    refuse("parameters cannot be compressed, only what has changed of them: use choco or dcd");
  if (plan.graph == SyncGraph::Pairs &&
      (deltas || plan.delay > 0 || plan.mixing != SyncMixing::Average))
    refuse("pairs average parameters, and have no delay");
  if (plan.graph == SyncGraph::Server &&
      (!deltas || plan.momentum > 0 || plan.mixing != SyncMixing::Average))
    refuse("servers average deltas, and have no momentum");
  if (plan.graph != SyncGraph::Server && plan.staleness > 0)
    refuse("staleness is for meetings with a server");
  if (!all && plan.fragments > 1) refuse("fragments are for meetings of all ranks");
  if (!plan.rules.empty() && (!all || plan.content == SyncContent::Parameters))
    refuse("compressor rules are for gradients or deltas of all ranks");
  if ((!all || !deltas) && (plan.min_bytes || plan.tile > 0 || plan.over_senders || plan.carry ||
                            plan.offload != SyncOffload::All))
    refuse("min_bytes, tile, over_senders, carry and offload are for deltas of all ranks");
  if (plan.carry && (plan.keep > 0 || plan.mixing != SyncMixing::Average))
    refuse("carry takes the place of keep, and needs plain averages");
  if (plan.over_senders && !has_senders(plan))
    refuse("average=senders needs a compressor that sends some elements, as chunkedtopk+ef");
  switch (plan.mixing) {
    case SyncMixing::Average:
      if (deltas && !all && plan.graph != SyncGraph::Server)
        refuse("deltas of neighbours need consensus or replicas");
      break;
    case SyncMixing::Elastic:
      if (!deltas || !all) refuse("elastic averages need deltas of all ranks");
      break;
    case SyncMixing::PushSum:
      if (plan.content != SyncContent::Parameters || all)
        refuse("push-sum needs parameters of neighbours");
      break;
    case SyncMixing::Consensus:
    case SyncMixing::Replicas:
      if (!deltas || all) refuse("consensus and replicas need deltas of neighbours");
      if (plan.graph == SyncGraph::OnePeer || plan.graph == SyncGraph::Groups)
        refuse("what neighbours know of each other needs a graph that stays");
      if (plan.delay > 0) refuse("consensus and replicas have no delay");
      break;
  }
}

std::string describe(const SyncPlan& plan) {
  const auto number = [](auto value) {
    return compressors::number_text(static_cast<double>(value));
  };
  constexpr std::string_view kContents[] = {"gradients", "parameters", "deltas"};
  constexpr std::string_view kMixings[] = {"average", "elastic", "push-sum", "consensus",
                                           "replicas"};
  std::string text(kContents[static_cast<std::size_t>(plan.content)]);
  text += " of " + std::string(kGraphs[static_cast<std::size_t>(plan.graph)]);
  text += ", " + std::string(kMixings[static_cast<std::size_t>(plan.mixing)]);
  text += ", steps=" + number(plan.steps) + ", warmup=" + number(plan.warmup) +
          ", delay=" + number(plan.delay) +
          (plan.graph == SyncGraph::Server ? ", staleness=" + number(plan.staleness) : "") +
          ", fragments=" + number(plan.fragments) + ", rate=" + number(plan.rate) +
          ", momentum=" + number(plan.momentum) + (plan.nesterov ? " (nesterov)" : "") +
          ", keep=" + number(plan.keep) + ", gamma=" + number(plan.gamma) +
          ", memory=" + number(plan.memory);
  // Checkpoints hold this text: what earlier releases lack is in it only if it is set.
  if (plan.min_bytes) text += ", min_bytes=" + number(*plan.min_bytes);
  if (plan.tile > 0) text += ", tile=" + number(plan.tile);
  if (plan.over_senders) text += ", average=senders";
  if (plan.carry) text += ", carry";
  text += ", compressor=" + (plan.compressor.empty() ? "none" : plan.compressor);
  return plan.rules.empty() ? text : text + "; " + plan.rules;
}

}  // namespace sync
}  // namespace tersum
