#include "src/parameters/optimizer.hpp"

#include <cmath>

#include "compressors/spec.hpp"
#include "compressors/text.hpp"
#include "tersum/compressor.hpp"

namespace tersum::parameters {

using compressors::number_text;

Optimizer::Optimizer(std::string_view spec) try {
  const auto parsed = compressors::parse_spec(spec);
  if (parsed.quantiser || !parsed.decorators.empty())
    throw Error(Code::InvalidArgument, "an optimizer takes no '+' and no '|'");
  SpecParameters given(parsed.method, parsed.values);
  if (parsed.method == "add") {
    rule_ = Rule::Add;
  } else if (parsed.method == "sgd") {
    rule_ = Rule::Sgd;
    lr_ = given.get_double("lr", 0.01, 0, 1e6);
    momentum_ = given.get_double("momentum", 0, 0, 0.999999);
    decay_ = given.get_double("decay", 0, 0, 1e6);
  } else if (parsed.method == "adam") {
    rule_ = Rule::Adam;
    lr_ = given.get_double("lr", 0.001, 0, 1e6);
    beta1_ = given.get_double("beta1", 0.9, 0, 0.999999);
    beta2_ = given.get_double("beta2", 0.999, 0, 0.99999999);
    epsilon_ = given.get_double("epsilon", 1e-8, 1e-30, 1);
    decay_ = given.get_double("decay", 0, 0, 1e6);
  } else {
    throw Error(Code::InvalidArgument,
                "there is no method " + compressors::quoted(parsed.method) +
                    compressors::suggestion(parsed.method, {"sgd", "adam", "add"}) +
                    "; there are sgd, adam and add");
  }
  given.finish();
} catch (const Error& error) {
  throw Error(error.code(),
              "optimizer " + compressors::quoted(spec) + ": " + error.status().message());
}

std::string Optimizer::spec() const {
  if (rule_ == Rule::Add) return "add";
  const std::string end = ",decay=" + number_text(decay_);
  if (rule_ == Rule::Sgd)
    return "sgd:lr=" + number_text(lr_) + ",momentum=" + number_text(momentum_) + end;
  return "adam:lr=" + number_text(lr_) + ",beta1=" + number_text(beta1_) +
         ",beta2=" + number_text(beta2_) + ",epsilon=" + number_text(epsilon_) + end;
}

std::size_t Optimizer::moments() const noexcept {
  if (rule_ == Rule::Adam) return 2;
  return rule_ == Rule::Sgd && momentum_ > 0 ? 1 : 0;
}

void Optimizer::apply(std::span<float> values, std::span<const float> gradient,
                      std::span<std::vector<float>> moments, std::uint64_t step,
                      double rate) const {
  const std::size_t count = values.size();
  const auto lr = static_cast<float>(lr_ * rate), decay = static_cast<float>(decay_);
  if (rule_ == Rule::Add) {
    for (std::size_t i = 0; i < count; ++i) values[i] += gradient[i];
  } else if (rule_ == Rule::Sgd) {
    const auto momentum = static_cast<float>(momentum_);
    float* const velocity = moments.empty() ? nullptr : moments[0].data();
    for (std::size_t i = 0; i < count; ++i) {
      float direction = gradient[i] + decay * values[i];
      if (velocity != nullptr) direction = velocity[i] = momentum * velocity[i] + direction;
      values[i] -= lr * direction;
    }
  } else {
    const auto beta1 = static_cast<float>(beta1_), beta2 = static_cast<float>(beta2_);
    const auto epsilon = static_cast<float>(epsilon_);
    const auto steps = static_cast<double>(step);
    const auto size = static_cast<float>(lr_ * rate / (1 - std::pow(beta1_, steps)));
    const auto scale = static_cast<float>(1 / (1 - std::pow(beta2_, steps)));
    float *const mean = moments[0].data(), *const square = moments[1].data();
    for (std::size_t i = 0; i < count; ++i) {
      mean[i] = beta1 * mean[i] + (1 - beta1) * gradient[i];
      square[i] = beta2 * square[i] + (1 - beta2) * gradient[i] * gradient[i];
      values[i] -=
          lr * decay * values[i] + size * mean[i] / (std::sqrt(scale * square[i]) + epsilon);
    }
  }
}

}  // namespace tersum::parameters
