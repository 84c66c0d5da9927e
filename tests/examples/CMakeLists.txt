# The parts of train_mnist that know nothing of communication.
if(TARGET mnist)
  only_for_long_tier(mnist train_mnist train_mnist_objects)
  find_package(ZLIB REQUIRED)
  tersum_test(mnist_test
    SOURCES dataset_test.cpp layers_test.cpp network_test.cpp optimizer_test.cpp reference_network.cpp
    LIBS mnist ZLIB::ZLIB
    LABELS cpu long)
  target_compile_definitions(mnist_test PRIVATE MNIST_DATA="${PROJECT_SOURCE_DIR}/examples/data")
endif()
