# Examples see the public interface only, as a user's program does.
option(TERSUM_EXAMPLES_NATIVE "Compile the examples' maths for this machine's processor" ON)
find_package(Eigen3 REQUIRED NO_MODULE)  # dense algebra: 3.4 or 5, each of which refuses a request for the other
find_package(ZLIB REQUIRED)              # .gz files

add_executable(quick_start quick_start.cpp)
target_link_libraries(quick_start PRIVATE tersum::tersum tersum_options)

# linking/ is a project of its own. These targets give its sources the warnings of this one.
foreach(language c cpp)
  add_executable(train_${language} linking/train.${language})
  target_link_libraries(train_${language} PRIVATE tersum::tersum tersum_options m)
endforeach()

# Everything of train_mnist that knows nothing of communication.
add_library(mnist STATIC mnist/dataset.cpp mnist/layers.cpp mnist/network.cpp mnist/optimizer.cpp)
target_include_directories(mnist PUBLIC ${CMAKE_CURRENT_SOURCE_DIR})
target_link_libraries(mnist PUBLIC tersum_include PRIVATE Eigen3::Eigen ZLIB::ZLIB tersum_options)
target_compile_definitions(mnist PRIVATE EIGEN_DONT_PARALLELIZE)
# GCC 12 warns of its own AVX-512 intrinsics (_mm512_undefined_ps) when Eigen inlines them.
set_source_files_properties(mnist/layers.cpp PROPERTIES COMPILE_OPTIONS -Wno-maybe-uninitialized)
if(TERSUM_EXAMPLES_NATIVE AND NOT TERSUM_SANITIZE)  # wide vectors under sanitizers compile for minutes
  target_compile_options(mnist PRIVATE -march=native)
endif()

# Its objects know headers only, so that they need not wait for the library.
add_library(train_mnist_objects OBJECT mnist/main.cpp mnist/report.cpp mnist/trainer.cpp)
target_link_libraries(train_mnist_objects PRIVATE
  mnist tersum_include tersum_options nlohmann_json::nlohmann_json CLI11::CLI11)
add_executable(train_mnist $<TARGET_OBJECTS:train_mnist_objects>)
target_link_libraries(train_mnist PRIVATE mnist tersum::tersum)
target_compile_options(train_mnist_objects PRIVATE $<$<CONFIG:Release>:-O0>)  # the mathematics is in mnist
target_compile_definitions(train_mnist_objects PRIVATE TRAIN_MNIST_DATA="${CMAKE_CURRENT_SOURCE_DIR}/data")
