// Readers of what people type or save: specs, rules, tables and timelines.
#include <sstream>
#include <string_view>

#include "compressors/rules.hpp"
#include "fuzz/decoders.hpp"
#include "src/parameters/optimizer.hpp"
#include "src/tools/plan/evidence.hpp"
#include "src/tools/plan/trace_file.hpp"
#include "tersum/model_sync.hpp"

namespace tersum::test {
namespace {

/// A decoder that takes a text, or refuses it with InvalidArgument.
Decoder text_reader(const std::string& name, const std::function<void(const std::string&)>& read,
                    std::initializer_list<std::string_view> examples) {
  const auto feed = [read](std::span<const std::byte> bytes) {
    const std::string text(reinterpret_cast<const char*>(bytes.data()), bytes.size());
    accepts<Code::InvalidArgument>([&] { read(text); });
  };
  Decoder decoder{name, feed, {}};
  for (const std::string_view example : examples) {
    read(std::string(example));
    const auto view = std::as_bytes(std::span(example));
    decoder.examples.emplace_back(view.begin(), view.end());
  }
  return decoder;
}

void read_compressor(const std::string& text) {
  const std::string spec = make_compressor(text)->spec();
  const bool reads_back = accepts<Code::InvalidArgument>([&] {
    if (make_compressor(spec)->spec() != spec) throw std::logic_error(spec + " reads as another");
  });
  if (!reads_back) throw std::logic_error(text + " has a spec that is refused: " + spec);
}

void require_times(const std::vector<tools::TracedGradient>& step) {
  for (const tools::TracedGradient& gradient : step)
    if (gradient.backward.count() < 0 || gradient.forward.count() < 0)
      throw std::logic_error(gradient.name + " takes a negative time");
}

constexpr std::string_view kTimeline = R"({"traceEvents":[
{"ph":"X","pid":0,"cat":"gradient","ts":1,"dur":0,"args":{"key":"a","bytes":8}},
{"ph":"X","pid":0,"cat":"gradient","ts":3,"dur":0,"args":{"key":"b","bytes":8}},
{"ph":"X","pid":0,"cat":"program","name":"wait","ts":4,"dur":2,"args":{}},
{"ph":"X","pid":0,"cat":"slice","name":"Granted","ts":4,"dur":1,"args":{"slice":0}},
{"ph":"X","pid":0,"cat":"gradient","ts":9,"dur":0,"args":{"key":"a","bytes":8}}]})";

}  // namespace

std::vector<Decoder> text_decoders() {
  return {
      text_reader("compressor spec", read_compressor,
                  {"preset:small", "topk:ratio=0.2|qint:bits=4+lossless+ef+momentum=0.9",
                   "qsgd:levels=4,norm=max+hadamard+warmup=3", "powersgd:rank=2+ef=int8"}),
      text_reader("compressor rules",
                  [](const std::string& text) {
                    compressors::CompressorRules("none", text, 0)
                        .choose("layer.bias", 100, DType::Float32, std::nullopt);
                  },
                  {"*.bias=none; l?yer*=topk:k=1+ef"}),
      text_reader("sync spec", [](const std::string& text) { const SyncPlan plan(text); },
                  {"streaming-diloco:steps=8,fragments=2,outer=sgd|qint+ef", "choco:graph=torus"}),
      text_reader("optimizer spec",
                  [](const std::string& text) { const parameters::Optimizer optimizer(text); },
                  {"adam:lr=0.001,beta1=0.9", "sgd:momentum=0.9"}),
      text_reader(
          "table",
          [](const std::string& text) { require_times(tools::parse_table(text, "table", true)); },
          {"sep=;\nTitle\nName;numel;gap_us\r\n\"a\"\"\";1.024;0,5\r\nTotal;1024;0,5\n\nnote",
           "op,param_bytes,bwd_ms,fwd_ms\nrelu,0,1,1\nconv,\"4,000\",2.5,1e-3\n",
           "name\tnumel\tfwd_flops_per_sample\na\t8\t100\n"}),
      text_reader("timeline",
                  [](const std::string& text) {
                    std::stringbuf bytes(text);
                    require_times(tools::parse_timeline(bytes, "timeline"));
                  },
                  {kTimeline}),
      text_reader("evidence",
                  [](const std::string& text) { tools::parse_evidence(text, "evidence", "task"); },
                  {"optimizer,kind,spec,ranks,seeds,steps,loss,dense_loss,steps_to_dense_loss\n"
                   "adam,compressor,none,4,3,100,1.5,1.5,80\n"
                   "adam,sync,\"diloco:steps=5,rate=1|fp16\",4,1,100,inf,1.5,\n"}),
  };
}

}  // namespace tersum::test
